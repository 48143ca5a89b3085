# A pod that gets its secrets as files in memory. A sidecar writes them before the program starts, and keeps them current.
# It passes the Pod Security level `restricted`. Replace the images and @AUDIENCE@, as in docs/guides/kubernetes.md.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: shop
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: shop-render
data:
  render.toml: |
    consumer = "shop"
    edge = "https://cinnabar-edge.cinnabar.svc:7500"
    ca_file = "/identity/ca.pem"
    token_file = "/identity/token"
    [[file]]
    path = "/secrets/db"
    secret = "shop/DB"
---
apiVersion: v1
kind: Pod
metadata:
  name: shop-render
spec:
  serviceAccountName: shop
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    seccompProfile:
      type: RuntimeDefault
  initContainers:
    - name: cinnabar
      image: registry.example/cinnabar:0.5.0
      args: [render, /config/render.toml, --watch]
      restartPolicy: Always
      # Test for the last file in render.toml.
      startupProbe:
        exec:
          command: [test, -e, /secrets/db]
        periodSeconds: 2
        timeoutSeconds: 10
        failureThreshold: 150
      volumeMounts:
        - {name: secrets, mountPath: /secrets}
        - {name: config, mountPath: /config}
        - {name: identity, mountPath: /identity}
      securityContext: &locked
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
  containers:
    - name: shop
      image: registry.example/shop:1
      command: [sh, -c, 'trap exit TERM; while true; do echo "the password has $(wc -c </secrets/db) characters"; sleep 5; done']
      volumeMounts:
        - {name: secrets, mountPath: /secrets, readOnly: true}
      securityContext: *locked
  volumes:
    - name: secrets
      emptyDir: {medium: Memory, sizeLimit: 8Mi}
    - name: config
      configMap: {name: shop-render}
    # Do not mount this with subPath: the token and the CA would no longer be updated.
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
