# Generates the Go package example.com/dray/v1. In a module of your own, put its path here.
version: v2
managed:
  enabled: true
  override:
    - { file_option: go_package_prefix, value: example.com }
plugins:
  - { local: protoc-gen-go, out: . }
  - { local: protoc-gen-go-grpc, out: . }
