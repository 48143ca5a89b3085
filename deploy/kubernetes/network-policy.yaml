# Generated from deploy/helm by scripts/generate/manifests. See docs/operations/kubernetes.md.
---
# Restricts ingress to the pods. Kubelet probes are always allowed. Requires a network plugin that enforces policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cinnabar-control
  namespace: "cinnabar"
spec:
  podSelector:
    matchLabels:
      app: cinnabar-control
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 7400
      # For edges and operators outside of Kubernetes, add an ipBlock.
      from:
        # Every pod of this namespace: the nodes, the setup pod and a rotator.
        - podSelector: {}
        - namespaceSelector:
            matchLabels:
              cinnabar-operator: "true"
    - ports:
        - port: 7401
      from:
        - namespaceSelector:
            matchLabels:
              cinnabar-monitoring: "true"
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cinnabar-edge
  namespace: "cinnabar"
spec:
  podSelector:
    matchLabels:
      app: cinnabar-edge
  policyTypes: [Ingress]
  ingress:
    # Clients authenticate with a token, so any pod may connect.
    - ports:
        - port: 7500
      from:
        - namespaceSelector: {}
    - ports:
        - port: 7501
      from:
        - namespaceSelector:
            matchLabels:
              cinnabar-monitoring: "true"
