{{- $name := include "raftq.name" . }}
{{- $node := list . "node" }}
{{- $spec := include "raftq.node" . }}
{{- $checksum := list (fromYaml $spec) .Values.podAnnotations (include "raftq.labels" $node) | toJson | sha256sum }}
{{- include "raftq.checkName" . }}
{{- include "raftq.checkSecurity" . }}
{{- include "raftq.checkStorage" . }}
{{- include "raftq.checkShrinking" . }}
{{- include "raftq.checkRestarts" (list . $checksum) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftq.labels" $node | nindent 4 }}
  annotations:
    raftq/chart: {{ quote .Chart.Name }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # No node is ready before the others run. Updates still restart one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    {{- if eq (toString .Values.updateStrategy) "OnDelete" }}
    type: OnDelete
    {{- else }}
    type: RollingUpdate
    # Without this, a deleted pod comes back as it was until the rollout reaches it.
    rollingUpdate:
      partition: 0
    {{- end }}
  selector:
    matchLabels:
      {{- include "raftq.selector" $node | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftq.labels" $node | nindent 8 }}
      annotations: {{ merge (dict "raftq/checksum" $checksum) (.Values.podAnnotations | default dict) | toJson }}
    spec:
      {{- $spec | nindent 6 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "raftq.service" . }}
  labels:
    {{- include "raftq.labels" $node | nindent 4 }}
spec:
  # Also with five nodes: any two of them may share a group of three replicas.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "raftq.selector" $node | nindent 6 }}
