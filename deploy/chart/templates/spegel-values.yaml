{{- /* Renders nothing. It refuses the values that only Spegel's chart has, all in one message. */}}
{{- $values := deepCopy .Values.AsMap }}
{{- if kindIs "map" $values.spegel }}
{{- $_ := mergeOverwrite $values.spegelGossip $values.spegel }}
{{- end }}
{{- $problems := list }}
{{- if regexMatch "(^|/)spegel-org/spegel$" .Values.image.repository }}
{{- $problems = append $problems "image.repository: this is Spegel's image. Remove the section image, or name the image that scripts/image builds." }}
{{- end }}
{{- range $path, $advice := .Files.Get "spegel-values.yaml" | fromYaml }}
{{- $value := $values }}
{{- range splitList "." $path }}
{{- $value = index (kindIs "map" $value | ternary $value dict) . }}
{{- end }}
{{- if not (kindIs "invalid" $value) }}
{{- $problems = append $problems (printf "%s: %s" $path $advice) }}
{{- end }}
{{- end }}
{{- with $problems }}
{{- fail (printf "these values belong to Spegel's chart (docs/installation.md#from-spegel):\n- %s" (join "\n- " .)) }}
{{- end }}
