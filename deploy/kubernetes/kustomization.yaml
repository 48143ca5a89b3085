# Name your image here, and run: kubectl apply -k deploy/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - control.yaml
  - edge.yaml
  - network-policy.yaml
images:
  - name: cinnabar
    newName: registry.example/cinnabar
    # Give each build a tag of its own. A machine pulls a tag only once, so that its edge starts while the registry is down.
    newTag: 0.1.0
