# A release's chart under Argo CD 2.10 or later (docs/install/helm.md).
# Replace the platform, add your own values, and create the Secret spegel-gossip-key first.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: spegel-gossip
  namespace: argocd
  finalizers:
    # The default deletes in the foreground, and so waits for ever for the pod on an unreachable node.
    - resources-finalizer.argocd.argoproj.io/background
spec:
  project: default
  source:
    repoURL: registry.example.com/ACCOUNT/charts
    chart: spegel-gossip
    targetRevision: VERSION
    helm:
      valueFiles:
        - https://git.example.com/ACCOUNT/spegel-gossip/releases/download/vVERSION/values-kubeadm.yaml
      valuesObject:
        cluster:
          key:
            existingSecret: spegel-gossip-key
  destination:
    server: https://kubernetes.default.svc
    namespace: spegel-gossip
  syncPolicy:
    automated:
      prune: true
      selfHeal: true
    syncOptions:
      - CreateNamespace=true
    managedNamespaceMetadata:
      labels:
        pod-security.kubernetes.io/enforce: privileged
