{{/* The spec of a node's pod. */}}
{{- define "raftq.node" -}}
{{- $node := list . "node" -}}
{{ include "raftq.pod" . }}
# For the preStop hook. The node itself exits within 20 seconds of SIGTERM.
terminationGracePeriodSeconds: {{ .Values.stopSeconds | default 604800 | int }}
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
    {{- include "raftq.container" . | nindent 4 }}
      - name: data
        mountPath: /var/lib/raftq
    args:
      - node
      - --seeds={{ include "raftq.hosts" (list . (include "raftq.seedCount" .)) }}
      - --data=/var/lib/raftq/data
      - --listen={{ include "raftq.listenHost" . }}:7400
      - --admin-listen={{ include "raftq.listenHost" . }}:7600
      - --replication-factor={{ .Values.replicationFactor }}
      - --election-timeout={{ .Values.electionTimeout }}
      - --log-json
      {{- include "raftq.tlsArgs" . | indent 6 }}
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
      {{- include "raftq.clientEnv" . | nindent 6 }}
      {{- range .Values.extraEnv }}
      - {{ toJson . }}
      {{- end }}
    ports:
      - {name: client, containerPort: 7400}
      - {name: peer, containerPort: 7500}
      - {name: admin, containerPort: 7600}
    # The controller deletes a pod even while a lower one is down, so the node serves on until it can be spared.
    # The pause lets the other pods see that all are being stopped, so that scaling to 0 does not wait.
    lifecycle:
      preStop:
        exec:
          command: [sh, -c, 'raftq cluster wait-to-stop "$RAFTQ_NAME" --timeout=30s && sleep 3']
    # Only readiness depends on the other nodes, so a node that waits for them is not restarted.
    startupProbe:
      {{- include "raftq.probe" (list . "admin" "/health/live") | nindent 6 }}
      periodSeconds: 2
      failureThreshold: {{ div .Values.startupSeconds 2 }}
      terminationGracePeriodSeconds: 30
    livenessProbe:
      {{- include "raftq.probe" (list . "admin" "/health/live") | nindent 6 }}
      periodSeconds: 10
      failureThreshold: 6
      terminationGracePeriodSeconds: 30
    readinessProbe:
      {{- include "raftq.probe" (list . "admin" "/health/ready") | nindent 6 }}
      periodSeconds: 2
    resources: {{ toJson .Values.resources }}
{{- end }}
