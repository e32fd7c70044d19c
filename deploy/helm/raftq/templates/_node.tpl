{{/* The spec of a node's pod. */}}
{{- define "raftq.node" -}}
{{- $extraNames := list -}}
{{- range .Values.extraEnv }}{{ $extraNames = append $extraNames .name }}{{ end -}}
{{ include "raftq.pod" . }}
  {{- with .Values.tls.secretName }}
  - name: tls
    secret:
      secretName: {{ quote . }}
      defaultMode: 288 # 0440
  {{- end }}
  {{- with .Values.auth.secretName }}
  - name: auth
    secret:
      secretName: {{ quote . }}
      defaultMode: 288 # 0440
  {{- end }}
# For the preStop hook. The node itself exits within 20 seconds of SIGTERM.
terminationGracePeriodSeconds: {{ .Values.stopSeconds | default 604800 | int }}
{{- include "raftq.spread" (list . "node" .Values.topologySpreadConstraints) }}
containers:
  - name: node
    {{- include "raftq.container" . | nindent 4 }}
      - name: data
        mountPath: /var/lib/raftq
      {{- if .Values.auth.secretName }}
      - name: auth
        mountPath: /etc/raftq/auth
        readOnly: true
      {{- end }}
    args:
      - node
      - --seeds={{ include "raftq.hosts" (list . (include "raftq.seedCount" .)) }}
      - --data=/var/lib/raftq/data
      - --listen={{ .Values.listenHost | default "[::]" }}:7400
      - --admin-listen={{ .Values.listenHost | default "[::]" }}:7600
      - --replication-factor={{ .Values.replicationFactor }}
      - --election-timeout={{ .Values.electionTimeout }}
      - --log-json
      {{- if .Values.tls.secretName }}
      - --tls-cert=/etc/raftq/tls/tls.crt
      - --tls-key=/etc/raftq/tls/tls.key
      {{- end }}
      {{- if and .Values.tls.secretName (ne .Values.tls.mode "require") }}
      - --tls-mode={{ .Values.tls.mode }}
      {{- end }}
    env:
      - name: RAFTQ_NAME
        valueFrom:
          fieldRef: {fieldPath: metadata.name}
      {{- /* Server-side apply refuses a variable that is listed twice. */}}
      {{- if not (has "RAFTQ_RACK" $extraNames) }}
      # Empty, which is no rack, unless Kubernetes copies this label from the pod's host.
      - name: RAFTQ_RACK
        valueFrom:
          fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
      {{- end }}
      {{- $bufferMemory := include "raftq.bufferMemory" . }}
      {{- if and $bufferMemory (not (has "RAFTQ_BUFFER_MEMORY" $extraNames)) }}
      - name: RAFTQ_BUFFER_MEMORY
        value: {{ quote $bufferMemory }}
      {{- end }}
      {{- if and .Values.allowOpen (not (has "RAFTQ_ALLOW_OPEN" $extraNames)) }}
      - name: RAFTQ_ALLOW_OPEN
        value: "1"
      {{- end }}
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
          command:
            - sh
            - -c
            - |
              until
                {{- if .Values.auth.secretName }}
                # The file follows the Secret. The variable has the password of the pod's start, which may be refused now.
                export RAFTQ_PASSWORD="$(cat /etc/raftq/auth/password)"
                {{- end }}
                output=$(raftq cluster wait-to-stop "$RAFTQ_NAME" --timeout=30s 2>&1)
              do
                case $output in
                  # A cluster that refuses the login is serving, and may need this node for a quorum.
                  *AuthenticationFailed:* | *AccessDenied:* | *Throttled:*) sleep 10 ;;
                  *) echo "$output" >&2; exit 1 ;;
                esac
              done
              sleep 3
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

{{/*
The budget for buffers, or nothing if the node's own default is right. A node sees its memory limit, but
not its request, and a pod that uses more than it has requested is among the first to be evicted.
*/}}
{{- define "raftq.bufferMemory" -}}
{{- $request := ((.Values.resources).requests).memory }}
{{- $limit := ((.Values.resources).limits).memory }}
{{- if .Values.bufferMemory }}
  {{- .Values.bufferMemory }}
{{- else if and $request (not $limit) }}
  {{- $quarterMebibytes := divf (include "raftq.bytes" (toString $request)) 4 0x1p20 | int }}
  {{- if and (ge $quarterMebibytes 1) (lt $quarterMebibytes 256) }}
    {{- $quarterMebibytes }}MiB
  {{- end }}
{{- end }}
{{- end }}
