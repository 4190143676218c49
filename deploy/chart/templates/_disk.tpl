{{/*
The mirror's --min-free-space, or nothing for the program's default.

Longhorn schedules no replica on a disk that is less than 25 % free, so a cluster that serves its API gets 26 %. That
replaces a lower floor of the installer, but never the operator's own. The flag would override a variable or a
configuration file, so either one counts as the operator's floor.
*/}}
{{- define "spegel-gossip.minFreeSpace" -}}
{{- $value := .Values.spegelGossip.minFreeSpace }}
{{- $floor := kindIs "invalid" $value | ternary "" (include "spegel-gossip.amount" $value) }}
{{- $raised := get (.Values.daemonsetAnnotations | default dict) "spegel-gossip/raised-min-free-space" | toString }}
{{- $isOperators := and $floor (ne $floor $raised) }}
{{- range .Values.extraEnv }}
{{- if has .name (list "SPEGEL_GOSSIP_MIN_FREE_SPACE" "SPEGEL_GOSSIP_CONFIG") }}{{ $isOperators = true }}{{ end }}
{{- end }}
{{- range .Values.spegelGossip.extraArgs }}
{{- if regexMatch "^--(min-free-space|config)(=|$)" (toString .) }}{{ $isOperators = true }}{{ end }}
{{- end }}
{{- if and (.Capabilities.APIVersions.Has "longhorn.io/v1beta2") (not $isOperators) }}
{{- max 26 (trimSuffix "%" $floor | atoi) }}%
{{- else }}
{{- $floor }}
{{- end }}
{{- end }}

{{/* A size, count or duration as the text of a flag. toJson writes a large number without an exponent. */}}
{{- define "spegel-gossip.amount" -}}
{{- kindIs "string" . | ternary . (toJson .) }}
{{- end }}
