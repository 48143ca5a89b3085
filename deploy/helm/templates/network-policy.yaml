{{- if .Values.networkPolicy.enabled -}}
# Restricts ingress to the pods. Kubelet probes are always allowed. Requires a network plugin that enforces policies.
{{- if include "cinnabar.hasControl" . }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cinnabar-control
  namespace: {{ .Release.Namespace | quote }}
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
        {{- range .Values.networkPolicy.externalCidrs }}
        - ipBlock:
            cidr: {{ . | quote }}
        {{- end }}
    {{- if .Values.dashboard.url }}
    - ports:
        - port: 7443
    {{- end }}
    - ports:
        - port: 7401
      from:
        - namespaceSelector:
            matchLabels:
              cinnabar-monitoring: "true"
---
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cinnabar-edge
  namespace: {{ .Release.Namespace | quote }}
spec:
  podSelector:
    matchLabels:
      app: cinnabar-edge
  policyTypes: [Ingress]
  ingress:
    # Clients authenticate with a token, so any pod may connect.
    - ports:
        - port: 7500
        {{- if .Values.edge.vault }}
        - port: 8200
        {{- end }}
      from:
        - namespaceSelector: {}
        {{- range .Values.networkPolicy.externalCidrs }}
        - ipBlock:
            cidr: {{ . | quote }}
        {{- end }}
    - ports:
        - port: 7501
      from:
        - namespaceSelector:
            matchLabels:
              cinnabar-monitoring: "true"
{{- end }}
