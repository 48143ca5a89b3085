{{- define "cinnabar.image" -}}
{{- $repository := required "set image.repository to your Cinnabar image" .Values.image.repository -}}
{{- if kindIs "float64" .Values.image.tag }}{{ fail "put image.tag in quotes" }}{{ end -}}
"{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
{{- end }}

{{- define "cinnabar.endpoints" -}}
[
{{- range until 3 }}
  "cinnabar-control-{{ . }}.cinnabar-control.{{ $.Release.Namespace }}.svc:7400",
{{- end }}
]
{{- end }}

{{/* Takes the root context and a component's values. */}}
{{- define "cinnabar.placement" -}}
{{- $keys := merge (pick (last .) "nodeSelector" "tolerations") (dict "imagePullSecrets" (first .).Values.image.pullSecrets) -}}
{{- range $key, $value := $keys }}{{ if $value }}{{ dict $key $value | toYaml | nindent 6 }}{{ end }}{{ end }}
{{- end }}

{{- define "cinnabar.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClass }}
storageClassName: {{ . | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .storage }}
{{- end }}

{{- define "cinnabar.apiVolume" -}}
- name: api
  projected:
    sources:
      - serviceAccountToken:
          path: token
      - configMap:
          name: kube-root-ca.crt
      - downwardAPI:
          items:
            - path: namespace
              fieldRef:
                fieldPath: metadata.namespace
{{- end }}

{{/* Takes the root context, a namespace and a service account of the release. The Role's rules must follow. */}}
{{- define "cinnabar.role" -}}
{{- $home := (first .).Release.Namespace -}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ index . 2 }}
  namespace: {{ index . 1 | quote }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ index . 2 }}}
subjects:
  - {kind: ServiceAccount, name: {{ index . 2 }}, namespace: {{ $home | quote }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ index . 2 }}
  namespace: {{ index . 1 | quote }}
{{- end }}
