{{- $node := list . "node" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "raftq.labels" $node | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  # No node is ready before the others run. Updates still restart one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      {{- include "raftq.selector" $node | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftq.labels" $node | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "raftq.pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "raftq.selector" $node | fromYaml)) }}
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $term }}
          {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{ toJson . }}
      {{- end }}
      containers:
        - name: node
          {{- include "raftq.container" . | nindent 10 }}
            - name: data
              mountPath: /var/lib/raftq
          args:
            - node
            - --seeds={{ include "raftq.hosts" . }}
            - --data=/var/lib/raftq/data
            - --listen=0.0.0.0:7400
            - --admin-listen=0.0.0.0:7600
            - --replication-factor={{ .Values.replicationFactor }}
            - --election-timeout={{ .Values.electionTimeout }}
            - --log-json
            {{- include "raftq.tlsArgs" . | indent 12 }}
            {{- if and .Values.tls.secretName (ne .Values.tls.mode "require") }}
            - --tls-mode={{ .Values.tls.mode }}
            {{- end }}
          env:
            - name: RAFTQ_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- with .Values.auth.secretName }}
            - name: RAFTQ_ADMIN_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: password}
            {{- end }}
            {{- include "raftq.clientEnv" . | nindent 12 }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7500}
            - {name: admin, containerPort: 7600}
          # Only readiness depends on the other nodes, so a node that waits for them is not restarted.
          startupProbe:
            {{- include "raftq.probe" (list . "admin" "/health/live") | nindent 12 }}
            periodSeconds: 2
            failureThreshold: {{ div .Values.startupSeconds 2 }}
          livenessProbe:
            {{- include "raftq.probe" (list . "admin" "/health/live") | nindent 12 }}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            {{- include "raftq.probe" (list . "admin" "/health/ready") | nindent 12 }}
            periodSeconds: 2
          resources: {{ toJson .Values.resources }}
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
  name: {{ .Release.Name }}
  labels:
    {{- include "raftq.labels" $node | nindent 4 }}
spec:
  # Also with five nodes: any two of them may share a group of three replicas.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "raftq.selector" $node | nindent 6 }}
