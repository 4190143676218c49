{{/*
Gives each empty section of the values its defaults, which Helm drops. Every template begins with this.
A template cannot read values.yaml, so scripts/make manifests copies the defaults to sections.json.
*/}}
{{- define "spegel-gossip.restoreSections" -}}
{{- range $path, $defaults := .Files.Get "sections.json" | fromJson }}
{{- $names := splitList "." $path }}
{{- $parent := $.Values }}
{{- range initial $names }}{{ $parent = index $parent . }}{{ end }}
{{- if kindIs "invalid" (index $parent (last $names)) }}{{ $_ := set $parent (last $names) $defaults }}{{ end }}
{{- end }}
{{- end }}
