{{/* The changes that the chart refuses, each with its remedy. Call `raftq.name` first. */}}

{{- define "raftq.checkName" -}}
{{- $name := .raftq.name }}
{{- /* A pod's revision label has 63 characters at most, and 11 follow the name. */}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) }}
  {{- fail (printf "%q cannot name a StatefulSet and its Service. Set fullnameOverride to at most 52 lower-case letters, digits and hyphens, starting with a letter." $name) }}
{{- end }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
  {{- $release := dig "metadata" "annotations" "meta.helm.sh/release-name" "" . }}
  {{- /* An older chart left no annotation, and had no other StatefulSet in its release. */}}
  {{- $chart := dig "metadata" "annotations" "raftq/chart" (contains "/charts/" $.Template.BasePath | ternary "" $.Chart.Name) . }}
  {{- if and (eq $release $.Release.Name) (eq $chart $.Chart.Name) (ne .metadata.name $name) }}
    {{- fail (printf "This release's cluster is named %s. As %s it would start again with empty volumes, so set fullnameOverride=%s." .metadata.name $name .metadata.name) }}
  {{- end }}
{{- end }}
{{- /* All charts of a release share .Release. */}}
{{- if hasKey .Release (print "raftq/" $name) }}
  {{- fail (printf "Two raftq dependencies would be named %q. Give each its own fullnameOverride, and leave this name to the one that has its volumes." $name) }}
{{- end }}
{{- $_ := set .Release (print "raftq/" $name) true }}
{{- end }}

{{/* The nodes would refuse to start, and only after the rollout had taken one down. */}}
{{- define "raftq.checkSecurity" -}}
{{- $missing := list }}
{{- if not .Values.auth.secretName }}{{ $missing = append $missing "auth.secretName" }}{{ end }}
{{- if not .Values.tls.secretName }}{{ $missing = append $missing "tls.secretName" }}{{ end }}
{{- if and .Values.tls.secretName (ne .Values.tls.mode "require") }}{{ $missing = append $missing "tls.mode=require" }}{{ end }}
{{- if and $missing (not .Values.allowOpen) }}
  {{- fail (printf "Every pod that reaches the nodes could read and delete all queues. Set %s, as in docs/operating/kubernetes.md. On a network that you trust, and while you secure a running cluster, set allowOpen=true." (join " and " $missing)) }}
{{- end }}
{{- end }}

{{/* A gateway faces more clients than a node, so it must not hold the nodes' key. */}}
{{- define "raftq.checkGatewayKey" -}}
{{- $nodes := .Values.tls.secretName }}
{{- if and $nodes (eq (.Values.gateway.tlsSecretName | default $nodes) $nodes) }}
  {{- fail "Gateways need a certificate of their own, because whoever has the nodes' key can act as a node. Run `raftq tls renew certs --gateway-hosts HOSTS`, put gateway.pem and gateway.key in a new Secret as tls.crt and tls.key, and set gateway.tlsSecretName, as in docs/operating/kubernetes.md." }}
{{- end }}
{{- end }}

{{/* A pod above `replicas` that is ready is still a member: a removed node exits. */}}
{{- define "raftq.checkShrinking" -}}
{{- $replicas := int .Values.replicas }}
{{- range .raftq.ready }}
  {{- if and $replicas (ge . $replicas) }}
    {{- fail (printf "replicas=%d would stop %s-%d, which is still a member of the cluster. First run `raftq cluster remove NAME --wait` for each node that goes, from the highest number down." $replicas $.raftq.name .) }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
Takes a list of the root context and the checksum of the new pods. The controller replaces pods from
the highest ordinal down, and waits only for those that it has passed.
*/}}
{{- define "raftq.checkRestarts" -}}
{{- $root := first . }}
{{- $live := $root.raftq }}
{{- $highest := 0 }}
{{- range $live.ready }}
  {{- $checksum := get $live.pods (toString .) | dig "metadata" "annotations" "raftq/checksum" "" }}
  {{- if and (lt . (int $root.Values.replicas)) (ne $checksum (last $)) }}
    {{- $highest = max $highest . }}
  {{- end }}
{{- end }}
{{- $down := list }}
{{- range until (int $highest) }}
  {{- if not (has . $live.ready) }}
    {{- $down = append $down (printf "%s-%d" $live.name .) }}
  {{- end }}
{{- end }}
{{- if and $down (ne (toString $root.Values.updateStrategy) "OnDelete") }}
  {{- fail (printf `Not ready: %s. This upgrade would restart %s-%d meanwhile, which can take the quorum away. Upgrade again once every pod is ready.
If it takes this upgrade to repair them, set updateStrategy=OnDelete, which restarts nothing, and run:
  kubectl -n %s delete pod %s
Once they are ready, upgrade with updateStrategy=RollingUpdate.` (join ", " $down) $live.name $highest $root.Release.Namespace (join " " $down)) }}
{{- end }}
{{- end }}

{{/* Kubernetes refuses any change to a StatefulSet's claim template, and does not say what to do. */}}
{{- define "raftq.checkStorage" -}}
{{- range dig "spec" "volumeClaimTemplates" list .raftq.set }}
  {{- $kubectl := printf "kubectl -n %s" $.Release.Namespace }}
  {{- $name := $.raftq.name }}
  {{- $orphan := printf "%s delete statefulset %s --cascade=orphan" $kubectl $name }}
  {{- $old := .spec.resources.requests.storage }}
  {{- $new := $.Values.storage.size }}
  {{- $growth := subf (include "raftq.bytes" $new) (include "raftq.bytes" $old) }}
  {{- $class := .spec.storageClassName | default "" }}
  {{- if or (le $growth -1.0) (ne $class ($.Values.storage.className | default "")) }}
    {{- fail (printf `A volume cannot shrink or change its class: keep storage.size=%s and storage.className=%q. To change them for new volumes only, run this, which leaves the pods running, and upgrade again:
  %s
Then replace the volumes one at a time, as in docs/operating/kubernetes.md.` $old $class $orphan) }}
  {{- else if ge $growth 1.0 }}
    {{- $claims := list }}
    {{- range $.raftq.claims }}
      {{- $claims = append $claims .metadata.name }}
    {{- end }}
    {{- fail (printf `To raise storage.size from %s to %s, expand the claims and delete the StatefulSet, which leaves its pods running. Then upgrade again.
  %s patch pvc %s -p '{"spec":{"resources":{"requests":{"storage":"%s"}}}}'
  %s
If the storage class cannot expand volumes, see docs/operating/kubernetes.md.` $old $new $kubectl (join " " $claims) $new $orphan) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The value of a quantity. The API server respells them: 1024Gi comes back as 1Ti. */}}
{{- define "raftq.bytes" -}}
{{- $units := dict "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 }}
{{- $unit := regexFind "[a-zA-Z]*$" . }}
{{- mulf (trimSuffix $unit .) (get $units $unit | default 1) }}
{{- end }}
