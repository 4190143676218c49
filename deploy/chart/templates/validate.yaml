{{- include "spegel-gossip.restoreSections" . -}}
{{- /* Renders nothing. It refuses harmful values, and those that only Spegel's chart has, all in one message. */}}
{{- $values := deepCopy .Values.AsMap }}
{{- if kindIs "map" $values.spegel }}
{{- $_ := mergeOverwrite $values.spegelGossip $values.spegel }}
{{- end }}
{{- $problems := list }}
{{- if regexMatch "(^|/)(spegel-org|xenitab)/spegel$" .Values.image.repository }}
{{- $problems = append $problems "image.repository: this is Spegel's image. Remove the section image, or name an image of spegel-gossip (docs/install/image.md)." }}
{{- end }}
{{- $spegelValues := .Files.Get "spegel-values.yaml" | fromYaml }}
{{- range $path, $advice := $spegelValues }}
{{- $value := $values }}
{{- range splitList "." $path }}
{{- $value = index (kindIs "map" $value | ternary $value dict) . }}
{{- end }}
{{- if not (kindIs "invalid" $value) }}
{{- $problems = append $problems (printf "%s: %s" $path $advice) }}
{{- end }}
{{- end }}
{{- /* The schema would report these only after the section is renamed. */}}
{{- $known := (.Files.Get "sections.json" | fromJson).spegelGossip }}
{{- range $name, $_ := kindIs "map" $values.spegel | ternary $values.spegel dict }}
{{- if not (or (hasKey $known $name) (hasKey $spegelValues (print "spegelGossip." $name))) }}
{{- $problems = append $problems (printf "spegelGossip.%s: there is no such value. Correct its name, or remove it." $name) }}
{{- end }}
{{- end }}
{{- $guide := empty $problems | ternary "" " (docs/install/from-spegel.md)" }}
{{- $settings := $values.spegelGossip }}
{{- $ports := list (int .Values.service.registry.port) (int .Values.service.router.port) (int .Values.service.metrics.port) }}
{{- if ne (len (uniq $ports)) 3 }}
{{- $problems = append $problems "service.registry.port, service.router.port and service.metrics.port must differ: two services cannot listen on one port." }}
{{- end }}
{{- if and $settings.podImages (has (int .Values.service.pods.port) $ports) }}
{{- $problems = append $problems "service.pods.port must differ from the mirror's other ports: two services cannot listen on one port." }}
{{- end }}
{{- if and $settings.podImages (not $settings.podClients) }}
{{- $problems = append $problems "spegelGossip.podClients: podImages needs the address ranges of your pods, such as [10.244.0.0/16], because the mirror cannot tell a pod from another machine (docs/tasks/builds.md)." }}
{{- end }}
{{- range $settings.podImages }}
{{- if not (regexMatch `^\^?(localhost|[\w\\\[\]-]*[.:][\w\\\[\].:-]+)(/|$)` .) }}
{{- $problems = append $problems (printf "spegelGossip.podImages: %q does not begin with a registry's name. Write one registry and the start of its repositories, such as docker.io/library/." .) }}
{{- else if regexMatch "^[^/]*/[*+?]" . }}
{{- $problems = append $problems (printf "spegelGossip.podImages: %q is not a regular expression. For all of a registry's repositories, end the entry at the slash." .) }}
{{- end }}
{{- end }}
{{- range concat ($settings.registryFilters | default list) ($settings.resolvePolicies | default list) ($settings.tagPolicies | default list) ($settings.minCopiesMatches | default list) ($settings.warm | default list) ($settings.warmUpdatesMatches | default list) }}
{{- /* Go and Python accept different regular expressions, so only scripts/install can check them fully. */}}
{{- $pattern := . }}
{{- if kindIs "map" . }}{{ $pattern = .pattern }}{{ end }}
{{- if regexMatch "^[*+?]" $pattern }}
{{- $problems = append $problems (printf "spegelGossip: %q is not a regular expression: write .* for any text, and [.] for a dot." $pattern) }}
{{- end }}
{{- end }}
{{- $amounts := list }}
{{- range $name, $kind := dict "keepLayersBudget" "Size" "minFreeSpace" "Floor" "spareBudget" "Size" "spareDelay" "Duration" "spareTtl" "Duration" }}
{{- $value := index $settings $name }}
{{- if not (kindIs "invalid" $value) }}
{{- $amounts = append $amounts (list (print "spegelGossip." $name) $kind (kindIs "string" $value | ternary $value (toJson $value) | trim)) }}
{{- end }}
{{- end }}
{{- range $settings.tagPolicies }}
{{- with regexFind "=fresh:[^=]*$" . }}
{{- $amounts = append $amounts (list "spegelGossip.tagPolicies" "Duration" (trimPrefix "=fresh:" .)) }}
{{- end }}
{{- end }}
{{- range $name, $isUsed := dict "startupTaint" (include "spegel-gossip.startupTaint" .) "cleanup" .Values.cleanup.enabled }}
{{- with and $isUsed (index $values $name).timeoutSeconds }}
{{- $amounts = append $amounts (list (print $name ".timeoutSeconds") "Duration" (toJson .)) }}
{{- end }}
{{- end }}
{{- range $name := list "interval" "scrapeTimeout" }}
{{- with and $values.serviceMonitor.enabled (index $values.serviceMonitor $name) }}
{{- $amounts = append $amounts (list (print "serviceMonitor." $name) "ScrapeDuration" .) }}
{{- end }}
{{- end }}
{{- range $amount := $amounts }}
{{- with include (print "spegel-gossip.check" (index $amount 1)) (last $amount) }}
{{- $problems = append $problems (printf "%s: %q is not valid. Write %s." (first $amount) (last $amount) .) }}
{{- end }}
{{- end }}
{{- $surge := ((.Values.updateStrategy).rollingUpdate).maxSurge | default 0 | toString }}
{{- if not (has $surge (list "0" "0%")) }}
{{- $problems = append $problems "updateStrategy.rollingUpdate.maxSurge must be 0: a new pod needs the host ports of the old one, so it would never start. Raise maxUnavailable for a faster rollout." }}
{{- end }}
{{- $variables := dict }}
{{- range concat (include "spegel-gossip.mirrorEnv" . | fromYamlArray) (.Values.extraEnv | default list) }}
{{- if hasKey $variables (toString .name) }}
{{- $problems = append $problems (printf "extraEnv: %v is set already, and Kubernetes cannot update a list that repeats a name. Remove it, and use the chart's value or a flag in spegelGossip.extraArgs." .name) }}
{{- end }}
{{- $_ := set $variables (toString .name) true }}
{{- end }}
{{- if and .Values.networkPolicy.enabled .Values.hostNetwork }}
{{- $problems = append $problems "networkPolicy.enabled has no effect with hostNetwork: a NetworkPolicy does not apply to hostNetwork pods. Set networkPolicy.cilium.enabled for Cilium's host firewall, or hostNetwork: false." }}
{{- end }}
{{- if and .Values.networkPolicy.cilium.enabled (not .Values.hostNetwork) }}
{{- $problems = append $problems "networkPolicy.cilium.enabled is for hostNetwork: on the pod network, use networkPolicy.enabled." }}
{{- end }}
{{- if and .Values.startupTaint.addToNewNodes (not (include "spegel-gossip.mutatingPolicyVersion" .)) }}
{{- $problems = append $problems "startupTaint.addToNewNodes: this API server has no MutatingAdmissionPolicy. It needs Kubernetes 1.36, or 1.34 with --feature-gates=MutatingAdmissionPolicy=true and --runtime-config=admissionregistration.k8s.io/v1beta1=true. Or set startupTaint.enabled instead, and have your nodes register with the taint (docs/tasks/new-nodes.md)." }}
{{- end }}
{{- with $problems }}
{{- fail (printf "these values must change%s:\n- %s" $guide (join "\n- " .)) }}
{{- end }}
