{{- if .Values.setup.enabled -}}
{{- $readers := without (uniq .Values.readerNamespaces) .Release.Namespace -}}
{{- $files := (.Files.Glob "scripts/{api.sh,setup.sh,edge-identity.json}").AsConfig -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cinnabar-setup
  namespace: {{ .Release.Namespace | quote }}
{{ include "cinnabar.role" (list . .Release.Namespace "cinnabar-control") }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [cinnabar-bootstrap], verbs: [get, patch]}
{{ include "cinnabar.role" (list . .Release.Namespace "cinnabar-setup") }}
rules:
  # Kubernetes cannot limit `create` by name.
  - {apiGroups: [""], resources: [secrets, configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [cinnabar-bootstrap, cinnabar-control-keeper, cinnabar-setup], verbs: [get]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [cinnabar-control-join], verbs: [delete]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cinnabar-ca, cinnabar-edge-pin], verbs: [get, patch]}
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [cinnabar-edge], verbs: [patch]}
{{- range $readers }}
{{ include "cinnabar.role" (list $ . "cinnabar-setup") }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cinnabar-ca], verbs: [patch]}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinnabar-ca
  namespace: {{ . | quote }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinnabar-setup
  namespace: {{ .Release.Namespace | quote }}
data:
  {{- $files | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cinnabar-setup
  namespace: {{ .Release.Namespace | quote }}
spec:
  strategy:
    type: Recreate
  progressDeadlineSeconds: 1800
  selector:
    matchLabels:
      app: cinnabar-setup
  template:
    metadata:
      labels:
        app: cinnabar-setup
      annotations:
        checksum/config: {{ sha256sum $files | quote }}
    spec:
      serviceAccountName: cinnabar-setup
      automountServiceAccountToken: false
      {{- include "cinnabar.placement" (list . .Values.control) }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: setup
          image: {{ include "cinnabar.image" . }}
          imagePullPolicy: IfNotPresent
          command: {{ concat (list "bash" "/config/setup.sh") $readers | toJson }}
          workingDir: /tmp
          resources:
            {{- toYaml .Values.setup.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          readinessProbe:
            exec:
              command: [test, -e, /tmp/ready]
            timeoutSeconds: 10
          volumeMounts:
            - {name: config, mountPath: /config}
            - {name: api, mountPath: /api}
            - {name: memory, mountPath: /tmp}
      volumes:
        - name: config
          configMap:
            name: cinnabar-setup
        - name: memory
          emptyDir:
            medium: Memory
            sizeLimit: 4Mi
        {{- include "cinnabar.apiVolume" . | nindent 8 }}
{{- end }}
