apiVersion: v2
name: etcdr
description: Continuous, verified etcd backups and disaster recovery for Kubernetes control planes
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.26.0-0"
home: https://github.com/etcdr/etcdr
