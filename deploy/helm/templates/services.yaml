{{- $services := list
  (dict "name" "control-external" "app" "control" "port" 7400 "target" 7400 "values" .Values.control "on" .Values.control.serviceType)
  (dict "name" "edge-external" "app" "edge" "port" 7500 "target" 7500 "values" .Values.edge "on" .Values.edge.serviceType)
  (dict "name" "dashboard" "app" "control" "port" 443 "target" 7443 "values" .Values.dashboard "on" .Values.dashboard.url)
}}
{{- range $services }}
{{- if and .on (or (eq .app "edge") (include "cinnabar.hasControl" $)) }}
---
apiVersion: v1
kind: Service
metadata:
  name: cinnabar-{{ .name }}
  namespace: {{ $.Release.Namespace | quote }}
  annotations: {{ toJson .values.serviceAnnotations }}
spec:
  type: {{ .values.serviceType }}
  {{- if and (eq .app "edge") (ne .values.serviceType "ClusterIP") }}
  # Each machine has an edge. This keeps the client's address, for the access log and the NetworkPolicy.
  externalTrafficPolicy: Local
  {{- end }}
  selector:
    app: cinnabar-{{ .app }}
  ports:
    - name: https
      port: {{ .port }}
      targetPort: {{ .target }}
    {{- if .values.vault }}
    - name: vault
      port: 8200
    {{- end }}
{{- end }}
{{- end }}
