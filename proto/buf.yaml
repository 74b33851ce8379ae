# The public API. `internal` is between KVAtlas's own processes, and `compat` is llm-d's.
#
# test.sh compares it with the last release. After a release, run:
#   buf build proto --exclude-source-info --output proto/golden/released.binpb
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
  # Release 110cea05 has none of these options.
  except:
    - FILE_SAME_GO_PACKAGE
    - FILE_SAME_JAVA_MULTIPLE_FILES
    - FILE_SAME_JAVA_OUTER_CLASSNAME
    - FILE_SAME_JAVA_PACKAGE
