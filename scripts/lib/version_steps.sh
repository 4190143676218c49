# Sourced after named_steps.sh by the suites that test every supported containerd.

# define_version_steps MARKS: declares a step for each supported containerd between the oldest and the newest, which the
# end-to-end tests use anyway. The step runs the cases that pytest's expression MARKS selects.
define_version_steps() {
    for version in 1.7.36 2.0.15 2.1.9 2.2.10 2.3.9; do
        define_step "containerd-$version" "sh scripts/make containerd $version" \
            "sh scripts/test e2e --containerd $version -n 2 --dist loadfile -m '$1'"
    done
}
