#!/bin/bash
# Generates the stubs and builds the example, with buf and Debian's packages: golang-go, golang-google-grpc-dev,
# golang-github-golang-protobuf-1-5-dev, protoc-gen-go and protoc-gen-go-grpc.
# usage: build.sh BINARY
set -euo pipefail
binary=$(realpath -m "$1")
cd "$(dirname "${BASH_SOURCE[0]}")"

stubs=$(mktemp -d)
trap 'rm -rf "$stubs"' EXIT
buf generate ../../../proto --path ../../../proto/dray/v1 --output "$stubs/src"
GO111MODULE=off GOPATH=$stubs:/usr/share/gocode go build -o "$binary" main.go
