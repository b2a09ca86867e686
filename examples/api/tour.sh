#!/bin/bash
# Applies a workload, runs a command in it, live-migrates it, and deletes it, with curl and jq.
# It needs the image busybox:1, and two nodes. It uses the local cluster, unless DRAY_SERVER and DRAY_CERT_DIR are set.
set -euo pipefail

if [[ -n ${DRAY_SERVER-} ]]; then
    url=https://${DRAY_SERVER%%,*}
    connection=(--cacert "$DRAY_CERT_DIR/ca.pem" --cert "$DRAY_CERT_DIR/cert.pem" --key "$DRAY_CERT_DIR/key.pem")
else
    url=http://localhost
    connection=(--unix-socket "${DRAY_LOCAL_DIR:-/var/lib/dray/local}/scheduler-1/api.sock")
fi

# api METHOD PATH [CURL_OPTION]...
api() { curl --silent --show-error --fail-with-body --noproxy '*' "${connection[@]}" -X "$1" "$url/v1/$2" "${@:3}"; }

api PUT workloads/hello-curl -H 'Content-Type: application/yaml' --data-binary @- <<'YAML' | jq -r '.change // .error.message'
apiVersion: dray/v1
kind: Workload
metadata: { name: hello-curl }
spec:
  update: { minReady: 0s }
  template:
    containers:
      - image: busybox:1
        command: [sh, -c, "trap 'exit 0' TERM; echo hello; while true; do sleep 1 & wait; done"]
YAML
api GET 'workloads/hello-curl:wait?timeout=1m' | jq -r '.error.message // "\(.status.ready) ready"'
api GET 'tasks?filter=workload%3Dhello-curl' | jq -r '.items[] | "\(.metadata.name) runs on \(.node)"'

# The request's body is the command's input. Each line of the response is a message, with bytes in base64.
api POST 'tasks/hello-curl-0:exec?command=tr&command=a-z&command=A-Z&stdin=true' --data-binary $'hello\n' |
    jq -j '.stdout // empty | @base64d'

migration=$(api POST tasks/hello-curl-0:migrate | jq -r .metadata.name)
api GET "migrations/$migration:wait?timeout=1m" | jq -r '.error.message // "migrated to \(.target), frozen for \(.freeze)"'
echo "log: $(api GET tasks/hello-curl-0:logs)"

api DELETE workloads/hello-curl >/dev/null
api GET 'workloads/hello-curl:wait?condition=Deleted&timeout=1m' >/dev/null
echo deleted hello-curl
