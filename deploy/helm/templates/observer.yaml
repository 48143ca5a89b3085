{{- if (.Values.external).observer -}}
{{- if or .Values.namespaced (include "cinnabar.hasControl" .) }}{{ fail "external.observer needs external.endpoints, and a ClusterRole" }}{{ end -}}
# Control nodes outside this Kubernetes cluster use this account to read its signing keys, and to confirm that a Node was deleted.
{{ include "cinnabar.serviceAccount" (dict "root" . "name" "observer" "values" dict) }}
{{ include "cinnabar.clusterRole" (list . "cinnabar-observer") }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get, list]}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata:
  name: cinnabar-observer
  namespace: {{ .Release.Namespace | quote }}
  annotations:
    kubernetes.io/service-account.name: cinnabar-observer
{{- end }}
