# For `tools.sh generate`, which runs buf in proto/.
#
# The generated code joins the package kvatlas, so that callers need one import. The .proto files keep
# their released go_package, on which the code that users generate themselves depends.
version: v2
inputs:
  - directory: .
    paths: [kvatlas/v1/scorer.proto, kvatlas/v1/routes.proto, kvatlas/v1/pick.proto]
plugins:
  - local: protoc-gen-go
    out: .
    opt: &package
      - Mkvatlas/v1/scorer.proto=./;kvatlas
      - Mkvatlas/v1/routes.proto=./;kvatlas
      - Mkvatlas/v1/pick.proto=./;kvatlas
  - local: protoc-gen-go-grpc
    out: .
    opt: *package
