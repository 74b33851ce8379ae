# An Envoy in front of an endpoint picker, as a Gateway would program it.
#
# A template: words between @ signs are filled in by loadtest/benchmarks/bench. The
# cluster `pool` comes from pool-original-dst.yaml or pool-override-host.yaml.
#
# Listeners: `inference` asks the picker; `plain` sends the same requests to the
# engines in turn, as a Service does.
# Virtual hosts of `inference` choose a variant by the request's host:
#   *               fail-closed, as failureMode: FailClose
#   failopen.test   failureMode: FailOpen, except for requests that are confined to regions
#   length.test     allow_content_length_header
#   subset.test     the subset hint is a list that the gateway sets
#   nobody.test     the subset hint is an empty list
#   retries.test    bodies of up to 8 MiB can be sent again
#   once.test       no retries
#   headers.test    of the response only the headers go to the picker
#   requests.test   nothing of the response goes to the picker
admin:
  address: {socket_address: {address: 127.0.0.1, port_value: @ADMIN_PORT@}}

static_resources:
  listeners:
    - name: inference
      address: {socket_address: {address: 127.0.0.1, port_value: @INFERENCE_PORT@}}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: inference
                generate_request_id: @MAKES_REQUEST_IDS@
                http_protocol_options: {enable_trailers: true}
                access_log: &access_log
                  - name: envoy.access_loggers.file
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog
                      path: "@ACCESS_LOG@"
                      log_format:
                        json_format:
                          test: "%REQ(X-TEST)%"
                          request_id: "%REQ(X-REQUEST-ID)%"
                          status: "%RESPONSE_CODE%"
                          details: "%RESPONSE_CODE_DETAILS%"
                          upstream: "%UPSTREAM_HOST%"
                          attempts: "%UPSTREAM_REQUEST_ATTEMPT_COUNT%"
                          metadata: "%DYNAMIC_METADATA(envoy.lb)%"
                route_config:
                  name: inference
                  virtual_hosts:
                    - name: closed
                      domains: ["*"]
                      routes: &routes
                        # No retries: Envoy may retry at any host, also at a peer in another region.
                        - match: &confined {prefix: "/", headers: [{name: x-kvatlas-regions, present_match: true}]}
                          route: {cluster: pool, timeout: 0s}
                        - match: {prefix: "/"}
                          route:
                            cluster: pool
                            timeout: 0s              # the default of 15s cuts long answers
                            retry_policy:
                              retry_on: connect-failure,refused-stream,retriable-status-codes
                              retriable_status_codes: [503]
                              num_retries: 2
                    - name: failopen
                      domains: ["failopen.test"]
                      routes:
                        # Only the picker knows the regions.
                        - match: *confined
                          route: {cluster: pool, timeout: 0s}
                          typed_per_filter_config:
                            envoy.filters.http.ext_proc:
                              "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExtProcPerRoute
                              overrides: {failure_mode_allow: false}
                        # The link to a peer may be reset.
                        - match: {prefix: "/"}
                          route:
                            cluster: pool
                            timeout: 0s
                            retry_policy: {retry_on: "connect-failure,reset,retriable-status-codes", retriable_status_codes: [503]}
                      typed_per_filter_config:
                        envoy.filters.http.ext_proc:
                          "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExtProcPerRoute
                          overrides: {failure_mode_allow: true}
                    - name: length
                      domains: ["length.test"]
                      routes: *routes
                      typed_per_filter_config:
                        envoy.filters.http.ext_proc:
                          "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExtProcPerRoute
                          disabled: true
                        keeps_content_length: &on
                          "@type": type.googleapis.com/envoy.config.route.v3.FilterConfig
                          config: {}
                    - name: subset
                      domains: ["subset.test"]
                      routes: *routes
                      typed_per_filter_config: {subset_list: *on}
                    - name: nobody
                      domains: ["nobody.test"]
                      routes: *routes
                      typed_per_filter_config: {subset_nobody: *on}
                    - name: retries
                      domains: ["retries.test"]
                      request_body_buffer_limit: 8388608  # the default of 1 MiB cannot be sent again: 507
                      routes: *routes
                    - name: once
                      domains: ["once.test"]
                      routes:
                        - match: {prefix: "/"}
                          route: {cluster: pool, timeout: 0s}
                    - name: headers
                      domains: ["headers.test"]
                      routes: *routes
                      typed_per_filter_config:
                        envoy.filters.http.ext_proc:
                          "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExtProcPerRoute
                          overrides:
                            processing_mode:
                              request_header_mode: SEND
                              request_body_mode: FULL_DUPLEX_STREAMED
                              request_trailer_mode: SEND
                              response_header_mode: SEND
                              response_body_mode: NONE
                              response_trailer_mode: SKIP
                    - name: requests
                      domains: ["requests.test"]
                      routes: *routes
                      typed_per_filter_config:
                        envoy.filters.http.ext_proc:
                          "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExtProcPerRoute
                          overrides:
                            processing_mode:
                              request_header_mode: SEND
                              request_body_mode: FULL_DUPLEX_STREAMED
                              request_trailer_mode: SEND
                              response_header_mode: SKIP
                              response_body_mode: NONE
                              response_trailer_mode: SKIP
                http_filters:
                  # A client must never choose the endpoint itself.
                  - name: strip_destination
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.header_mutation.v3.HeaderMutation
                      mutations:
                        request_mutations: [{remove: x-gateway-destination-endpoint}]
                  # The subset hint as text.
                  - name: envoy.filters.http.header_to_metadata
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.header_to_metadata.v3.Config
                      request_rules:
                        - header: x-test-subset
                          on_header_present:
                            {metadata_namespace: envoy.lb.subset_hint, key: x-gateway-destination-endpoint-subset, type: STRING}
                          remove: true
                  - name: subset_list
                    disabled: true
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.set_metadata.v3.Config
                      metadata:
                        - metadata_namespace: envoy.lb.subset_hint
                          value: {x-gateway-destination-endpoint-subset: [@SUBSET@]}
                  - name: subset_nobody
                    disabled: true
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.set_metadata.v3.Config
                      metadata:
                        - metadata_namespace: envoy.lb.subset_hint
                          value: {x-gateway-destination-endpoint-subset: []}
                  - name: envoy.filters.http.ext_proc
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExternalProcessor
                      grpc_service: {envoy_grpc: {cluster_name: picker}}
                      failure_mode_allow: false
                      processing_mode: &processing_mode
                        request_header_mode: SEND
                        request_body_mode: FULL_DUPLEX_STREAMED
                        request_trailer_mode: SEND   # FULL_DUPLEX_STREAMED needs it
                        response_header_mode: SEND
                        response_body_mode: FULL_DUPLEX_STREAMED
                        response_trailer_mode: SEND
                      response_attributes: ["upstream.address"]
                      metadata_options: &metadata_options
                        forwarding_namespaces: {untyped: ["envoy.lb.subset_hint", "envoy.lb"]}
                        receiving_namespaces: {untyped: ["envoy.lb"]}
                  - name: keeps_content_length
                    disabled: true
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExternalProcessor
                      grpc_service: {envoy_grpc: {cluster_name: picker}}
                      allow_content_length_header: true
                      processing_mode: *processing_mode
                      metadata_options: *metadata_options
                  - name: envoy.filters.http.router
                    typed_config: &router
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router

    - name: plain
      address: {socket_address: {address: 127.0.0.1, port_value: @PLAIN_PORT@}}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: plain
                access_log: *access_log
                route_config:
                  name: plain
                  virtual_hosts:
                    - name: all
                      domains: ["*"]
                      routes:
                        - match: {prefix: "/"}
                          route: {cluster: service, timeout: 0s}
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config: *router

  clusters:
@POOL@
    - name: service
      type: STATIC
      lb_policy: ROUND_ROBIN
      connect_timeout: 1s
      circuit_breakers: &wide
        thresholds:
          - {max_connections: 40000, max_pending_requests: 40000, max_requests: 40000, max_retries: 1024}
      load_assignment:
        cluster_name: service
        endpoints: [{lb_endpoints: [@ENGINES@]}]

    - name: picker
      type: STATIC
      connect_timeout: 1s
      # Fail-open needs health checks, and no panic routing to the one host that is down. They
      # go to the ext_proc port.
      common_lb_config: {healthy_panic_threshold: {value: 0}}
      circuit_breakers: *wide
      health_checks:
        - timeout: 5s
          interval: 0.5s
          no_traffic_interval: 0.5s                  # the default of 60s finds a late picker late
          unhealthy_threshold: 2
          healthy_threshold: 1
          grpc_health_check: {service_name: "envoy.service.ext_proc.v3.ExternalProcessor"}
          tls_options: {alpn_protocols: ["h2"]}
      transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
          common_tls_context:
            alpn_protocols: ["h2"]
            @PICKER_TRUST@
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            # More clients than the default of 1000 that leave at the same moment would end
            # the connection, and with it every stream.
            http2_protocol_options: {max_outbound_control_frames: 100000}
      load_assignment:
        cluster_name: picker
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: @PICKER_PORT@}}}
