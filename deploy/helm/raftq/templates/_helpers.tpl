{{/* The DNS domain of the nodes. */}}
{{- define "raftq.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The host names of all nodes, separated by commas. */}}
{{- define "raftq.hosts" -}}
{{- range $ordinal := until (max 1 .Values.replicas | int) -}}
{{ if $ordinal }},{{ end }}{{ $.Release.Name }}-{{ $ordinal }}.{{ include "raftq.domain" $ }}
{{- end }}
{{- end }}

{{- define "raftq.url" -}}
raftq{{ if .Values.tls.secretName }}s{{ end }}://{{ include "raftq.hosts" . }}
{{- end }}

{{/* Takes a list of the root context and the component. */}}
{{- define "raftq.selector" -}}
app.kubernetes.io/name: raftq
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "raftq.labels" -}}
{{ include "raftq.selector" . }}
app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end }}

{{/* What the pods of nodes and gateways share. */}}
{{- define "raftq.pod" -}}
automountServiceAccountToken: false
# A service named raftq would add variables that start with RAFTQ_.
enableServiceLinks: false
# A node exits within 20 seconds of SIGTERM, and a gateway within 15.
terminationGracePeriodSeconds: 30
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
volumes:
  - name: tmp
    emptyDir: {}
  {{- with .Values.tls.secretName }}
  - name: tls
    secret:
      secretName: {{ quote . }}
      defaultMode: 288 # 0440
  {{- end }}
{{- end }}

{{/* What their containers share. It ends with the list of mounts. */}}
{{- define "raftq.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
volumeMounts:
  - name: tmp
    mountPath: /tmp
  {{- if .Values.tls.secretName }}
  - name: tls
    mountPath: /etc/raftq/tls
    readOnly: true
  {{- end }}
{{- end }}

{{/* The variables with which the gateway, and raftq commands in any pod, reach the cluster. */}}
{{- define "raftq.clientEnv" -}}
- name: RAFTQ_URL
  value: {{ include "raftq.url" . }}
{{- if .Values.tls.secretName }}
- name: RAFTQ_TLS_CA
  value: /etc/raftq/tls/ca.crt
{{- end }}
{{- with .Values.auth.secretName }}
- name: RAFTQ_USER
  value: admin
- name: RAFTQ_PASSWORD
  valueFrom:
    secretKeyRef: {name: {{ quote . }}, key: password}
{{- end }}
{{- end }}

{{- define "raftq.tlsArgs" -}}
{{- if .Values.tls.secretName }}
- --tls-cert=/etc/raftq/tls/tls.crt
- --tls-key=/etc/raftq/tls/tls.key
{{- end }}
{{- end }}

{{/* Takes a list of the root context, the port's name and the path. */}}
{{- define "raftq.probe" -}}
httpGet:
  port: {{ index . 1 }}
  path: {{ index . 2 }}
  scheme: {{ if (first .).Values.tls.secretName }}HTTPS{{ else }}HTTP{{ end }}
timeoutSeconds: 5
{{- end }}
