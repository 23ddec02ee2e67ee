apiVersion: v2
name: postbox
description: Relays, receivers and the dashboard of postbox, a transactional outbox
type: application
version: 0.8.0
appVersion: "0.8.0"
# The disruption budget uses unhealthyPodEvictionPolicy.
kubeVersion: ">=1.27.0-0"
