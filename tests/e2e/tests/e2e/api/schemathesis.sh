schema=$PWD/proto/generated/openapi.json; cd $DRAY_LOCAL_DIR
no_proxy='*' schemathesis run $schema --url https://$DRAY_SERVER \
    --tls-verify $DRAY_CERT_DIR/ca.pem \
    --request-cert $DRAY_CERT_DIR/cert.pem --request-cert-key $DRAY_CERT_DIR/key.pem \
    --request-timeout 60 \
    --checks not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance \
    --exclude-operation-id-regex '^(Wait|Watch|DeleteNode|RevokeNode|PutUser|DeleteUser)' \
    --phases coverage,fuzzing --max-examples 25 \
    --suppress-health-check all --generation-with-security-parameters false
