# Expects `binaries`, `cluster`, `here` and `host`.
export PATH=$binaries:$PATH DRAY_LOCAL_DIR=$cluster CONTAINERS_STORAGE_CONF=$here/storage.conf BUILDAH_ISOLATION=chroot
podman="podman --runtime runc --events-backend none --tmpdir $here/podman"
clusterctl image tag $host/app:1 base:1
clusterctl image build -t built:1 --target wanted --build-arg V=two context
clusterctl image push built:1 $host/pushed:1
$podman pull --tls-verify=false $host/pushed:1
$podman push --tls-verify=false --format v2s2 $host/pushed:1 $host/docker:1
clusterctl image pull $host/docker:1
clusterctl image export $host/docker:1 -o saved.tar
skopeo copy --dest-tls-verify=false oci-archive:saved.tar docker://$host/copied:1
$podman rmi --all --force
$podman load -i saved.tar
clusterctl image import --local $host/docker:1 --name loaded:1
clusterctl image import saved.tar --name again:1
