apiVersion: v2
name: cairn-csi
description: Persistent volumes on a Cairn cluster
type: application
version: 0.3.0
appVersion: 0.3.0
# The sidecars use version 1 of VolumeAttributesClass.
kubeVersion: ">=1.34.0-0"
