{{/* `helm upgrade --reuse-values` lacks the values that a release's chart did not have, so no template may require one. */}}

{{/* The DNS domain of the nodes. */}}
{{- define "raftq.domain" -}}
{{ include "raftq.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Host names of nodes, separated by commas. Takes a list of the root context and their number. */}}
{{- define "raftq.hosts" -}}
{{- $root := first . }}
{{- range $ordinal := until (max 1 (last .) | int) -}}
{{ if $ordinal }},{{ end }}{{ include "raftq.name" $root }}-{{ $ordinal }}.{{ include "raftq.domain" $root }}
{{- end }}
{{- end }}

{{- define "raftq.url" -}}
raftq{{ if .Values.tls.secretName }}s{{ end }}://{{ include "raftq.hosts" (list . .Values.replicas) }}
{{- end }}

{{/* Takes a list of the root context and the component. */}}
{{- define "raftq.selector" -}}
app.kubernetes.io/name: raftq
app.kubernetes.io/instance: {{ include "raftq.name" (first .) | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "raftq.labels" -}}
{{ include "raftq.selector" . }}
app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end }}

{{- define "raftq.ipFamilies" -}}
{{- with .Values.ipFamilies }}
ipFamilies: {{ toJson . }}
ipFamilyPolicy: {{ if rest . }}RequireDualStack{{ else }}SingleStack{{ end }}
{{- end }}
{{- end }}

{{/* What the pods of nodes and gateways share. It ends with the list of volumes, which still lacks `tls`. */}}
{{- define "raftq.pod" -}}
automountServiceAccountToken: false
# A service named raftq would add variables that start with RAFTQ_.
enableServiceLinks: false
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
{{- end }}

{{/*
Takes a list of the root context, the component and its other constraints. The one for zones is only a
preference: a volume ties its pod to a zone, and a strict constraint would leave that pod pending.

On a host that lacks the label of one ScheduleAnyway constraint, the scheduler ignores all of them.
So the chart never adds a second one, and states its other preferences as anti-affinity.
*/}}
{{- define "raftq.spread" -}}
{{- $values := (first .).Values }}
{{- $constraints := last . | default list }}
{{- $selector := dict "matchLabels" (include "raftq.selector" (initial .) | fromYaml) }}
{{- $hosts := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
{{- $zones := dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" $selector }}
{{- $addsZones := ne (toString $values.spreadOverZones) "false" }}
{{- $hasPreference := false }}
{{- range $constraints }}
  {{- $addsZones = and $addsZones (ne .topologyKey $zones.topologyKey) }}
  {{- $hasPreference = or $hasPreference (eq .whenUnsatisfiable "ScheduleAnyway") }}
{{- end }}
{{- $preferred := list }}
{{- if and $addsZones $hasPreference }}
  {{- $preferred = append $preferred (dict "weight" 50 "podAffinityTerm" $zones) }}
{{- else if $addsZones }}
  {{- $constraints = append $constraints (merge (dict "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway") $zones) }}
{{- end }}
affinity:
  podAntiAffinity:
    {{- if and (eq (index . 1) "node") (eq $values.antiAffinity "required") }}
    requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $hosts }}]
    {{- else }}
      {{- $preferred = append $preferred (dict "weight" 100 "podAffinityTerm" $hosts) }}
    {{- end }}
    {{- with $preferred }}
    preferredDuringSchedulingIgnoredDuringExecution: {{ toJson . }}
    {{- end }}
{{- with $constraints }}
topologySpreadConstraints: {{ toJson . }}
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

{{/* Takes a list of the root context, the port's name and the path. */}}
{{- define "raftq.probe" -}}
httpGet:
  port: {{ index . 1 }}
  path: {{ index . 2 }}
  scheme: {{ if (first .).Values.tls.secretName }}HTTPS{{ else }}HTTP{{ end }}
timeoutSeconds: 5
{{- end }}
