apiVersion: v2
name: cairn-csi
description: Persistent volumes on a Cairn cluster
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.30.0-0"
