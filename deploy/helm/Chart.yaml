apiVersion: v2
name: cinnabar
description: A self-hosted secrets store, with three or five control nodes and an edge on every machine
version: 0.5.0
appVersion: 0.5.0
# Older pod tokens do not name their machine.
kubeVersion: ">=1.30.0-0"
