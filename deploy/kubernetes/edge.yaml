# Generated from deploy/helm by scripts/generate-manifests. See docs/operations/kubernetes.md.
---
# Runs an edge on every machine. Local pods connect to /run/cinnabar/edge.sock on the host. Anyone who can start pods under this service
# account can join as an edge and obtain the edges' keys.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cinnabar-edge
  namespace: "cinnabar"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinnabar-edge
  namespace: "cinnabar"
data:
  edge.toml: |
    [node]
    name = "@NODE@"
    data_dir = "/var/lib/cinnabar/edge"
    [control]
    endpoints = [
      "cinnabar-control-0.cinnabar-control.cinnabar.svc:7400",
      "cinnabar-control-1.cinnabar-control.cinnabar.svc:7400",
      "cinnabar-control-2.cinnabar-control.cinnabar.svc:7400",
    ]
    [listen]
    grpc = "0.0.0.0:7500"
    # Used by the probes. This port is unauthenticated, so network-policy.yaml blocks other namespaces.
    health = "0.0.0.0:7501"
    [listen.unix]
    path = "/run/cinnabar/edge.sock"
    [join]
    # The pod's token is patched in once its audience is known. Until there is a pin, the edge uses a join token.
    pod_token_file = "/identity/token"
    pin_file = "/pin/pin"
    token_file = "/join/token"
    # A rebuilt machine replaces its previous edge.
    replace = true
    [certificates]
    names = ["cinnabar-edge.cinnabar.svc"]
    [[keeper]]
    name = "secret"
    kind = "file"
    path = "/keeper/key"
---
# For clients that cannot mount the socket.
apiVersion: v1
kind: Service
metadata:
  name: cinnabar-edge
  namespace: "cinnabar"
spec:
  # A reader that reconnects returns to its edge, which matters during a rollout.
  sessionAffinity: ClientIP
  selector:
    app: cinnabar-edge
  ports:
    - name: https
      port: 7500
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cinnabar-edge
  namespace: "cinnabar"
spec:
  selector:
    matchLabels:
      app: cinnabar-edge
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 1
  template:
    metadata:
      labels:
        app: cinnabar-edge
      annotations:
        checksum/config: "838589dae879b8084f2e03478fb6ed1065eccaaca4558437206e8af8243c42f8"
    spec:
      serviceAccountName: cinnabar-edge
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      tolerations:
      - operator: Exists
      priorityClassName: "system-node-critical"
      securityContext:
        # This group can read the Secrets. It does not affect host directories.
        fsGroup: 7400
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        # Sets the owner of the host directories. If the edge has not joined yet, this also waits for the pin or a join token.
        - name: prepare
          image: "cinnabar:0.2.0"
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -c
            - |
              trap exit TERM
              name=$(printf %s "$NODE" | tr -c a-z0-9 -)
              # Node names are limited to 63 bytes. The hash keeps truncated names unique.
              [ ${#name} -le 63 ] || name=$(printf %.54s "$name")-$(printf %s "$NODE" | sha256sum | cut -c 1-8)
              echo "this edge is $name"
              sed "s/@NODE@/$name/" /config/edge.toml >/var/lib/cinnabar/edge.toml
              until [ -e /var/lib/cinnabar/edge/identity/node.pem ] || [ -s /pin/pin ] || [ -s /join/token ]; do sleep 2; done
              # Do not leave a join token on disk: an attacker could join with it.
              rm -f /var/lib/cinnabar/join.token
              chown -R 7400:7400 /var/lib/cinnabar /run/cinnabar
              chmod 0750 /run/cinnabar
          env:
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          resources: &requests
            requests:
              cpu: 50m
              memory: 256Mi
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              add: [CHOWN, DAC_OVERRIDE, FOWNER]
          volumeMounts: &mounts
            - name: data
              mountPath: /var/lib/cinnabar
            - name: run
              mountPath: /run/cinnabar
            - name: config
              mountPath: /config
            - name: pin
              mountPath: /pin
            - name: join
              mountPath: /join
            - name: keeper
              mountPath: /keeper
      containers:
        - name: edge
          image: "cinnabar:0.2.0"
          imagePullPolicy: IfNotPresent
          args: [edge, --config, /var/lib/cinnabar/edge.toml]
          resources: *requests
          securityContext:
            runAsNonRoot: true
            runAsUser: 7400
            runAsGroup: 7400
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          ports:
            - name: https
              containerPort: 7500
            - name: health
              containerPort: 7501
          livenessProbe:
            httpGet:
              path: /livez
              port: health
            timeoutSeconds: 10
            failureThreshold: 30
          readinessProbe:
            httpGet:
              path: /readyz
              port: health
            timeoutSeconds: 10
          volumeMounts: *mounts
      volumes:
        - name: data
          hostPath:
            path: /var/lib/cinnabar-edge
            type: DirectoryOrCreate
        - name: run
          hostPath:
            path: /run/cinnabar
            type: DirectoryOrCreate
        - name: config
          configMap:
            name: cinnabar-edge
        - name: pin
          configMap:
            name: cinnabar-edge-pin
            optional: true
        - name: join
          secret:
            secretName: cinnabar-edge-join
            optional: true
            defaultMode: 0440
        - name: keeper
          secret:
            secretName: cinnabar-edge-keeper
            defaultMode: 0440
