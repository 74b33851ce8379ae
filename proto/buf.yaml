# The public API. `internal` is between KVAtlas's own processes, and `compat` is other projects'.
#
# test.sh compares it with the last release, which docs/contributing/releasing.md says how to record.
version: v2
modules:
  - path: .
    excludes: [compat, internal]
lint:
  use: [STANDARD]
  # Released names break these rules.
  except:
    - RPC_REQUEST_RESPONSE_UNIQUE
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
    - SERVICE_SUFFIX
  ignore_only:
    ENUM_ZERO_VALUE_SUFFIX: [kvatlas/v1/index.proto]
breaking:
  use: [FILE]
