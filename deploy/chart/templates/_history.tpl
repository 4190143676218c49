{{/*
Undoes what earlier revisions wrote to hosts directories that the current values do not use.

A mirror removes its hosts.toml entries when it stops. That misses the link, pods that crash or are killed, and pods of
releases before 0.4.0. The DaemonSet therefore has an annotation with every hosts directory that the release has written to.
*/}}

{{/*
The history as JSON: each containerdRegistryConfigPath, and whether it was linked. Empty without cluster access.
A path counts once a container has run with it, so that a path that cannot be mounted is forgotten.
*/}}
{{- define "spegel-gossip.hostsHistory" -}}
{{- $namespace := include "spegel-gossip.namespace" . }}
{{- $history := dict }}
{{- if .Release.IsUpgrade }}
{{- $live := lookup "apps/v1" "DaemonSet" $namespace (include "spegel-gossip.fullname" .) }}
{{- $history = dig "metadata" "annotations" "spegel-gossip/hosts-history" "{}" $live | mustFromJson }}
{{- range $pod := (lookup "v1" "Pod" $namespace "").items }}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" $pod) $.Release.Name }}
{{- $started := list }}
{{- range concat (($pod.status).initContainerStatuses | default list) (($pod.status).containerStatuses | default list) }}
{{- if or (.state).running (.state).terminated (.lastState).terminated }}{{ $started = append $started .name }}{{ end }}
{{- end }}
{{- range $container := concat ($pod.spec.initContainers | default list) $pod.spec.containers }}
{{- if and (has $container.name $started) (or (eq $container.name "hosts") (has "--write-hosts" ($container.args | default list))) }}
{{- $isLinked := has (dict "name" "SPEGEL_GOSSIP_HOSTS_LINK" "value" "true") ($container.env | default list) }}
{{- range $container.args }}
{{- if hasPrefix "--hosts-dir=" . }}
{{- $path := trimPrefix "--hosts-dir=" . }}
{{- $_ := set $history $path (or (get $history $path) $isLinked) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- toJson $history }}
{{- end }}

{{/* The init containers and their volumes, as a YAML mapping with these two keys. Takes (list ROOT HISTORY). */}}
{{- define "spegel-gossip.undoHistory" -}}
{{- $root := first . }}
{{- $settings := $root.Values.spegelGossip }}
{{- $volumes := list }}
{{- $count := 0 -}}
initContainers:
{{- range $path, $isLinked := last . | mustFromJson }}
{{- $isInUse := and $settings.containerdMirrorAdd (hasPrefix (print $path ":") (print $settings.containerdRegistryConfigPath ":")) }}
{{- if not (and $isInUse (or $settings.containerdConfigPathLink (not $isLinked))) }}
{{- $count = add1 $count }}
{{- $name := printf "former-hosts-%d" $count }}
{{- $directories := splitList ":" $path }}
{{- $parent := include "spegel-gossip.configDirectory" $path }}
{{- if and $isLinked $parent }}{{ $directories = append $directories $parent }}{{ end }}
  - name: {{ $name }}
    image: {{ include "spegel-gossip.image" $root | quote }}
    imagePullPolicy: {{ $root.Values.image.pullPolicy | quote }}
    args: [hosts, remove, --lenient, --marked-only, {{ printf "--hosts-dir=%s" $path | quote }}]
    resources:
      {{- toYaml $root.Values.resources | nindent 6 }}
    securityContext:
      {{- include "spegel-gossip.securityContext" $root | nindent 6 }}
    volumeMounts:
      {{- range $number, $directory := $directories }}
      {{- $volume := printf "%s-%d" $name $number }}
      {{- $volumes = append $volumes (dict "name" $volume "hostPath" (dict "path" $directory "type" "DirectoryOrCreate")) }}
      - name: {{ $volume }}
        mountPath: {{ printf "%s%s" (eq $directory $parent | ternary "/host" "") $directory | quote }}
      {{- end }}
{{- end }}
{{- end }}
volumes: {{ toJson $volumes }}
{{- end }}
