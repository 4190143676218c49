{{/*
Each of these takes the text of a setting, and returns nothing if the mirror accepts it, or else what to write instead.
They follow the parsers in spegel_gossip/config/values.py, and a test compares them.
*/}}
{{- define "spegel-gossip.checkSize" -}}
{{- $factors := dict "" 1 "K" 1024 "M" 1048576 "G" 1073741824 "T" 1099511627776 }}
{{- $bytes := mulf (regexFind "^[0-9.]*" .) (upper . | regexFind "[KMGT]" | get $factors) }}
{{- if not (and (regexMatch `^[0-9]{1,15}((\.[0-9]{1,9})? ?[KMGT]I?| ?)B?$` (upper .)) (ge $bytes 1.0)) -}}
a size, such as 50GiB
{{- end }}
{{- end }}

{{- define "spegel-gossip.checkFloor" -}}
{{- $isPercentage := and (regexMatch `^[0-9]{1,3}(\.[0-9]+)? ?%$` .) (le (regexFind "^[0-9.]*" . | float64) 100.0) }}
{{- $isSize := and (regexMatch "[A-Za-z]$" .) (not (include "spegel-gossip.checkSize" .)) }}
{{- if not (or (eq . "0") $isPercentage $isSize) -}}
a percentage or a size with its unit, such as 25% or 20GiB
{{- end }}
{{- end }}

{{- define "spegel-gossip.checkDuration" -}}
{{- $number := `[0-9]{1,9}(\.[0-9]{1,9})?` }}
{{- $parts := "" }}
{{- range list "w|wks?|weeks?" "d|days?" "h|hrs?|hours?" "m|mins?|minutes?" "s|secs?|seconds?" "ms|msecs?|milliseconds?" }}
{{- $parts = printf "%s(%s ?(%s) ?)?" $parts $number . }}
{{- end }}
{{- if not (and (regexMatch (printf "^(%s|%s)$" $number $parts) (lower .)) (regexMatch "[1-9]" .)) -}}
a positive duration, such as 30s, 1.5h or 7d
{{- end }}
{{- end }}

{{/* The same for a duration that Prometheus reads. */}}
{{- define "spegel-gossip.checkScrapeDuration" -}}
{{- if not (regexMatch "^(0|([0-9]+y)?([0-9]+w)?([0-9]+d)?([0-9]+h)?([0-9]+m)?([0-9]+s)?([0-9]+ms)?)$" .) -}}
a Prometheus duration, such as 30s or 1m30s
{{- end }}
{{- end }}
