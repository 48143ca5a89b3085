# Keeps the Kubernetes Secret `shop` filled with all variables of the app `shop`. It passes the Pod Security level `restricted`.
# Replace the image and @AUDIENCE@, as in docs/guides/kubernetes-secrets.md.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: shop-secrets
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: shop-secrets
rules:
  # List each Secret in render.toml. The name also limits `create`, because `render` uses server-side apply.
  - {apiGroups: [""], resources: [secrets], resourceNames: [shop], verbs: [get, create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: shop-secrets
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: shop-secrets}
subjects:
  - {kind: ServiceAccount, name: shop-secrets}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: shop-secrets
data:
  render.toml: |
    consumer = "shop"
    edge = "https://cinnabar-edge.cinnabar.svc:7500"
    ca_file = "/identity/ca.pem"
    token_file = "/identity/token"
    [[kubernetes_secret]]
    name = "shop"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-secrets
spec:
  # Two pods with different configurations would overwrite each other.
  strategy:
    type: Recreate
  selector:
    matchLabels: {app: shop-secrets}
  template:
    metadata:
      labels: {app: shop-secrets}
    spec:
      serviceAccountName: shop-secrets
      automountServiceAccountToken: true
      nodeSelector: {kubernetes.io/os: linux}
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: render
          image: registry.example/cinnabar:0.5.0
          args: [render, /config/render.toml, --watch]
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          # The pod is ready while all its Secrets are current. Alert on that.
          readinessProbe:
            exec:
              command: [test, -e, /run/cinnabar-render/synced]
            timeoutSeconds: 10
          volumeMounts:
            - {name: config, mountPath: /config}
            - {name: identity, mountPath: /identity}
            - {name: state, mountPath: /run/cinnabar-render}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      volumes:
        - name: state
          emptyDir: {}
        - name: config
          configMap: {name: shop-secrets}
        - name: identity
          projected:
            sources:
              - serviceAccountToken:
                  path: token
                  audience: "@AUDIENCE@"
                  expirationSeconds: 600
              - configMap:
                  name: cinnabar-ca
                  items: [{key: ca.pem, path: ca.pem}]
