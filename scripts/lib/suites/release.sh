# The check before a release: CI, every supported containerd, the newest Kubernetes, and fresh seeds.
#
# Records each step's result and duration for the commit, in build/checks. A second run continues with the steps that
# have not passed, also after a commit that changes only documents. Needs root, micromamba and Go 1.27.
#   scripts/test release            the steps that have not passed yet
#   scripts/test release STEP...    these steps, even if they have passed
#   scripts/test release --list     the steps and their commands
export CI=true
. scripts/lib/named_steps.sh
. scripts/lib/version_steps.sh

define_step ci "sh scripts/test ci"
define_step seeds "sh scripts/test seeds"
# CI has run the two files that are left out, on the packaged Kubernetes. The first part builds this one.
define_parts kubeadm 3 \
    "sh scripts/test kubeadm 1.38.0 --ignore=tests/kube/test_tutorial.py --ignore=tests/kube/test_taint_remover.py"
# CI has run these cases on the newest containerd, and on the oldest unless they have the mark `matrix` there.
define_step containerd-debian "sh scripts/test e2e -n 2 --dist loadfile -m 'differs_by_version and matrix' -k debian"
define_version_steps 'differs_by_version and not matrix'

if [ "${1:-}" = --list ]; then
    list_steps
    exit
fi
need_micromamba
need_lab
resume_steps "$@"
