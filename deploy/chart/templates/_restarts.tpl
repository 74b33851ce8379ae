{{/*
The settings that a role reads only at its start, as JSON. Its pods restart when these change.
Takes the dict of "kvatlas.pod". files/restarts.json has the lists of services/config/src/reload/rules.rs.
*/}}
{{- define "kvatlas.startupSettings" -}}
{{- $values := .root.Values }}
{{- $rules := .root.Files.Get "files/restarts.json" | fromJson }}
{{- $config := include "kvatlas.configFile" .root | fromYaml }}

{{- $byRole := dict "store" (list "Store") "scorer" (list "StoreClient" "Scorer") "ingestor" (list "StoreClient" "Ingestor") }}
{{- $readers := get $byRole .role }}
{{- if not $readers }}
{{- $readers = eq $values.size "small" | ternary (list "Store" "Ingestor" "Scorer" "Picker") (list "Picker") }}
{{- if eq $values.frontEnd "gateway" }}{{ $readers = append $readers "Gateway" }}{{ end }}
{{- end }}
{{- $read := $rules.readBy.Process }}
{{- range $readers }}{{ $read = concat $read (get $rules.readBy .) }}{{ end }}

{{- /* Running processes learn of further store nodes from the store. */}}
{{- $reloaded := $rules.reloaded }}
{{- if not (($values.config).store).addresses }}{{ $reloaded = append $reloaded "store.addresses" }}{{ end }}

{{- $all := dict }}
{{- include "kvatlas.flatten" (list $all "" $config) }}
{{- $startup := dict }}
{{- range $setting, $value := $all }}
{{- if and (include "kvatlas.isWithin" (list $setting $read)) (not (include "kvatlas.isWithin" (list $setting $reloaded))) }}
{{- $_ := set $startup $setting $value }}
{{- end }}
{{- end }}

{{- /* The lists of endpoints are reloaded, but they also decide which tasks a process starts. */}}
{{- if or (has "Picker" $readers) (has "Ingestor" $readers) }}
{{- $_ := set $startup "sources" (regexFindAll "announced|candidates" (toJson ($config.epp).endpoints) -1 | sortAlpha) }}
{{- $_ := set $startup "listed" (or ($config.epp).endpoints ($config.epp).prefill_endpoints ($config.epp).decode_endpoints | empty | not) }}
{{- end }}
{{- if and (has "Gateway" $readers) (not ($config.gateway).hand_over) }}
{{- $_ := set $startup "prefill" (empty ($config.epp).prefill_endpoints) }}
{{- end }}
{{- toJson $startup }}
{{- end }}

{{/* Puts each setting of a section into a dict, under its full name: (list DICT PREFIX SECTION). */}}
{{- define "kvatlas.flatten" -}}
{{- $all := index . 0 }}
{{- $prefix := index . 1 }}
{{- range $key, $value := index . 2 }}
{{- if kindIs "map" $value }}
{{- include "kvatlas.flatten" (list $all (printf "%s%s." $prefix $key) $value) }}
{{- else }}
{{- $_ := set $all (printf "%s%s" $prefix $key) $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* Empty unless the setting is one of the sections, or is in one: (list SETTING SECTIONS). */}}
{{- define "kvatlas.isWithin" -}}
{{- $setting := printf "%s." (index . 0) }}
{{- range index . 1 }}{{ if hasPrefix (printf "%s." .) $setting }}true{{ end }}{{ end }}
{{- end }}
