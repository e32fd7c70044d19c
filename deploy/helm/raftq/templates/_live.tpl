{{/* What the chart takes from the objects that exist. Under `helm template`, `lookup` finds none. */}}

{{/*
Sets .raftq, once, to the cluster's `name`, the name of its `service`, its StatefulSet as `set`, its `pods` and `claims` by
ordinal, and the ordinals of the `ready` pods.
*/}}
{{- define "raftq.lookUp" -}}
{{- if not .raftq }}
  {{- $namespace := .Release.Namespace }}
  {{- $claims := (lookup "v1" "PersistentVolumeClaim" $namespace "").items }}
  {{- $name := .Values.fullnameOverride | default .Release.Name }}
  {{- $service := $name }}
  {{- if and (contains "/charts/" .Template.BasePath) (not .Values.fullnameOverride) }}
    {{- /* A dependency leaves the Service of the release's name to its parent, unless it has that Service already. */}}
    {{- $own := printf "%s-%s" $name (.Values.nameOverride | default .Chart.Name) | lower | replace "_" "-" }}
    {{- if gt (len $own) 52 }}
      {{- $own = printf "%s-%s" (trunc 43 $own) (sha256sum $own | trunc 8) }}
    {{- end }}
    {{- /* Only an alias renames the volumes, and not those that exist. Without `lookup`, they cannot be seen. */}}
    {{- $renames := or .Values.nameOverride (ne .Chart.Name "raftq") (gt (len $name) 52) }}
    {{- $owner := lookup "apps/v1" "StatefulSet" $namespace $name | dig "metadata" "annotations" "raftq/chart" .Chart.Name }}
    {{- $old := include "raftq.byOrdinal" (list $claims $name) | fromJson }}
    {{- $taken := ne $owner .Chart.Name }}
    {{- if or $taken (and $renames (not $old)) (include "raftq.byOrdinal" (list $claims $own) | fromJson) }}
      {{- $name = $own }}
    {{- end }}
    {{- $selects := lookup "v1" "Service" $namespace $name | dig "spec" "selector" "app.kubernetes.io/name" "" }}
    {{- $service = ternary $name $own (eq $selects "raftq") }}
  {{- end }}
  {{- $pods := include "raftq.byOrdinal" (list (lookup "v1" "Pod" $namespace "").items $name) | fromJson }}
  {{- $ready := list }}
  {{- range $ordinal, $pod := $pods }}
    {{- range dig "status" "conditions" list $pod }}
      {{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) }}
        {{- $ready = append $ready (int $ordinal) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- $claims = include "raftq.byOrdinal" (list $claims $name) | fromJson }}
  {{- $set := lookup "apps/v1" "StatefulSet" $namespace $name }}
  {{- $_ := set . "raftq" (dict "name" $name "service" $service "set" $set "pods" $pods "claims" $claims "ready" $ready) }}
{{- end }}
{{- end }}

{{/* Takes a list of pods or claims and a cluster's name. Returns those of its nodes by ordinal, as JSON. */}}
{{- define "raftq.byOrdinal" -}}
{{- $found := dict }}
{{- $wanted := printf "raftq %s node" (last .) }}
{{- range first . }}
  {{- $labels := .metadata.labels | default dict }}
  {{- $has := cat (get $labels "app.kubernetes.io/name") (get $labels "app.kubernetes.io/instance") (get $labels "app.kubernetes.io/component") }}
  {{- if and (eq $has $wanted) (regexMatch "-[0-9]+$" .metadata.name) }}
    {{- $_ := set $found (regexFind "[0-9]+$" .metadata.name) . }}
  {{- end }}
{{- end }}
{{- toJson $found }}
{{- end }}

{{/* The name of the StatefulSet, with which those of its pods and claims start. The nodes store it. */}}
{{- define "raftq.name" -}}
{{- include "raftq.lookUp" . }}
{{- .raftq.name }}
{{- end }}

{{/* The name of the clients' Service and of the disruption budget, with which the gateway's starts. */}}
{{- define "raftq.service" -}}
{{- include "raftq.lookUp" . }}
{{- .raftq.service }}
{{- end }}

{{/*
How many nodes --seeds lists. Listed nodes that are all empty found a cluster, so the list covers every
claim that may hold data, also above `replicas`.
*/}}
{{- define "raftq.seedCount" -}}
{{- include "raftq.lookUp" . }}
{{- $count := max .Values.replicas (.Values.seedCount | default 0) }}
{{- $installed := dig "metadata" "creationTimestamp" "" .raftq.set }}
{{- /* Founding needs every pod. So while one of the first pods has never run, the claims made for them are empty. */}}
{{- $unfounded := false }}
{{- if and $installed (not .raftq.ready) }}
  {{- $soonAfter := toDate "2006-01-02T15:04:05Z07:00" $installed | dateModify "10s" }}
  {{- range .raftq.pods }}
    {{- $created := toDate "2006-01-02T15:04:05Z07:00" .metadata.creationTimestamp }}
    {{- if and (eq .status.phase "Pending") ($created.Before $soonAfter) }}
      {{- $unfounded = true }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range $ordinal, $claim := .raftq.claims }}
  {{- if or (not $unfounded) (lt $claim.metadata.creationTimestamp $installed) }}
    {{- $count = max $count (add1 $ordinal) }}
  {{- end }}
{{- end }}
{{- $count }}
{{- end }}
