{{- if (.Values.podMonitor).enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: cinnabar
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ .Values.podMonitor.labels | default dict | toJson }}
spec:
  selector:
    matchExpressions:
      - {key: app, operator: In, values: [cinnabar-control, cinnabar-edge]}
  podMetricsEndpoints:
    - port: health
      interval: {{ .Values.podMonitor.interval | default "15s" | quote }}
      # The alert rules expect a job that starts with `cinnabar`, and nodes that differ only in `instance`.
      relabelings:
        - {targetLabel: job, replacement: cinnabar}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        - {targetLabel: instance, sourceLabels: [container, __meta_kubernetes_pod_node_name], regex: "edge;(.+)"}
        - {action: labeldrop, regex: pod|container}
{{- end }}
