# A pod that gets its secrets as environment variables, and restarts its program when one is changed, added or removed.
# It passes the Pod Security level `restricted`. Replace the images and @AUDIENCE@, as in docs/guides/kubernetes.md.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: shop
---
apiVersion: v1
kind: Pod
metadata:
  name: shop-exec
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
      command: [sh, -c, "cp -f /usr/lib/cinnabar/bundle/* /cinnabar"]
      volumeMounts:
        - {name: cinnabar, mountPath: /cinnabar}
      securityContext: &locked
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
  containers:
    - name: shop
      image: registry.example/shop:1
      command: [/cinnabar/cinnabar, exec, shop, --on-change, restart, --all-changes, --]
      # Your program goes here. The image's own entrypoint is not used.
      args: [sh, -c, 'echo "the password has ${#DB} characters"; exec sleep 86400']
      env:
        - {name: CINNABAR_EDGE, value: "https://cinnabar-edge.cinnabar.svc:7500"}
        - {name: CINNABAR_CA_FILE, value: /identity/ca.pem}
        - {name: CINNABAR_CONSUMER_TOKEN_FILE, value: /identity/token}
      volumeMounts:
        # The binary runs only from this path.
        - {name: cinnabar, mountPath: /cinnabar, readOnly: true}
        - {name: identity, mountPath: /identity}
      securityContext: *locked
  volumes:
    - name: cinnabar
      emptyDir: {}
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
