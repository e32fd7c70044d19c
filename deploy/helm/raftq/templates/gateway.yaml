{{- if .Values.gateway.enabled }}
{{- include "raftq.checkGatewayKey" . }}
{{- /* While the nodes restart with "allow", some accept only plain text, so gateways stay as they are. */}}
{{- $values := deepCopy .Values }}
{{- if eq $values.tls.mode "allow" }}
{{- $_ := set $values.tls "secretName" "" }}
{{- end }}
{{- $name := printf "%s-gateway" (include "raftq.service" .) }}
{{- with set (omit . "Values") "Values" $values }}
{{- $gateway := list . "gateway" -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftq.labels" $gateway | nindent 4 }}
spec:
  replicas: {{ .Values.gateway.replicas }}
  selector:
    matchLabels:
      {{- include "raftq.selector" $gateway | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftq.labels" $gateway | nindent 8 }}
    spec:
      {{- include "raftq.pod" . | nindent 6 }}
        {{- if .Values.tls.secretName }}
        # Only the CA comes from the nodes' Secret, because whoever has their key can act as a node.
        - name: tls
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret:
                  name: {{ quote .Values.tls.secretName }}
                  items: [{key: ca.crt, path: ca.crt}]
              - secret:
                  name: {{ quote .Values.gateway.tlsSecretName }}
                  items: [{key: tls.crt, path: gateway.pem}, {key: tls.key, path: gateway.key}]
        {{- end }}
      {{- include "raftq.spread" (list . "gateway" list) | indent 6 }}
      # A gateway exits within 15 seconds of SIGTERM.
      terminationGracePeriodSeconds: 30
      containers:
        - name: gateway
          {{- include "raftq.container" . | nindent 10 }}
          args:
            - gateway
            - --listen={{ .Values.listenHost | default "[::]" }}:9324
            - --workers={{ .Values.gateway.workers }}
            - --allow-host={{ $name }}.{{ .Release.Namespace }}
            - --allow-host={{ $name }}.{{ .Release.Namespace }}.svc
            - --allow-host={{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
            {{- with .Values.gateway.publicUrl }}
            - {{ printf "--public-url=%s" . | quote }}
            {{- end }}
            {{- if .Values.tls.secretName }}
            - --tls-cert=/etc/raftq/tls/gateway.pem
            - --tls-key=/etc/raftq/tls/gateway.key
            {{- end }}
            {{- range .Values.gateway.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- include "raftq.clientEnv" . | nindent 12 }}
            {{- if and .Values.allowOpen (not (and .Values.auth.secretName .Values.tls.secretName)) }}
            - name: RAFTQ_ALLOW_OPEN
              value: "1"
            {{- end }}
          ports:
            - {name: sqs, containerPort: 9324}
          startupProbe:
            {{- include "raftq.probe" (list . "sqs" "/health/live") | nindent 12 }}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            {{- include "raftq.probe" (list . "sqs" "/health/live") | nindent 12 }}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            {{- include "raftq.probe" (list . "sqs" "/health/ready") | nindent 12 }}
            periodSeconds: 5
          resources: {{ toJson .Values.gateway.resources }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftq.labels" $gateway | nindent 4 }}
spec:
  type: {{ .Values.gateway.serviceType }}
  {{- include "raftq.ipFamilies" . | indent 2 }}
  selector:
    {{- include "raftq.selector" $gateway | nindent 4 }}
  ports:
    - {name: sqs, port: 9324, targetPort: sqs}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftq.labels" $gateway | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "raftq.selector" $gateway | nindent 6 }}
{{- end }}
{{- end }}
