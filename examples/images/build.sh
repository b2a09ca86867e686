#!/bin/bash
# Builds the example images from Debian 12 and conda-forge packages as OCI layout tars. Needs no registry, container tool or root.
# The output is reproducible for the same packages. Images that are up to date are not rebuilt.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
readonly here root
readonly debian=bookworm example_images=(busybox redis postgres nginx)
out=$root/target/images

usage() {
    cat <<EOF
usage: ${0##*/} [--force] [--all | IMAGE...]

Builds OCI layout tars in target/images, each from its recipe. Images: $(recipes | tr '\n' ' ')

  --all     build all images (default: ${example_images[*]})
  --force   rebuild the images with the mirror's current packages
EOF
}

. "$root/deploy/host/apt.sh"

recipes() { basename -s .sh "$here"/recipes/*.sh; }

# --- packages -------------------------------------------------------------------------------------------------------

# Unpacks packages $@ and their dependencies into one tree.
unpack_packages() {
    local deb
    fetch_packages "$work/apt" "$debian" "$@"
    mkdir -p "$packages"/usr/{bin,sbin,lib,lib64}
    ln -s usr/bin "$packages/bin"
    ln -s usr/sbin "$packages/sbin"
    ln -s usr/lib "$packages/lib"
    ln -s usr/lib64 "$packages/lib64"
    for deb in "$work/apt/archives"/*.deb; do
        dpkg-deb --fsys-tarfile "$deb" | tar -x -C "$packages" --keep-directory-symlink --no-same-owner \
            --exclude='./usr/share/doc/*' --exclude='./usr/share/locale/*' --exclude='./usr/share/man/*'
    done
}

# Copies file $2 of the packages to layer $1. Refuses a path that leads to a file of the host, which may run another release.
install_file() {
    local layer=$1 file=$2 source
    source=$(realpath "$file")
    [[ $source == "$packages"/* ]] || { echo "$file is not in the image's packages: add its package to the recipe" >&2; exit 1; }
    install -D -m 755 "$source" "$layer/${file#"$packages/"}"
}

# Copies the shared libraries that binary or library $2 loads into layer $1. A recipe can set `own_libraries` to an
# additional library directory.
install_libraries() {
    local layer=$1 file=$2 libraries linker library
    linker=$(find "$packages/usr/lib" -name 'ld-linux*.so.*' -type f | head -n 1)
    libraries=$(dirname "$linker")
    "$linker" --library-path "$libraries${own_libraries:+:$packages/$own_libraries}" --list "$packages/$file" >"$work/libraries"
    # Each line ends with the file that was found and its address. A path before `=>` is only the name that was asked for.
    for library in $(awk 'NF > 1 && $(NF - 1) ~ /^\// { print $(NF - 1) }' "$work/libraries"); do
        library=$(realpath --no-symlinks "$library")
        [[ -e $layer/${library#"$packages/"} ]] || install_file "$layer" "$library"
    done
    # Binaries refer to their dynamic linker by an absolute path in /lib64 or /lib.
    mkdir -p "$layer/usr/lib64"
    ln -sf "../${libraries#"$packages/usr/"}/${linker##*/}" "$layer/usr/lib64/${linker##*/}"
}

# Copies binaries $2... to layer $1, with exactly the libraries they load.
install_programs() {
    local layer=$1 program
    shift
    for program in "$@"; do
        install_file "$layer" "$packages/$program"
        install_libraries "$layer" "$program"
    done
}

# Copies directories $2... to layer $1, with the libraries that their ELF files load.
install_trees() {
    local layer=$1 tree file
    shift
    for tree in "$@"; do
        mkdir -p "$layer/${tree%/*}"
        cp -a "$packages/$tree" "$layer/$tree"
        while read -r file; do
            if [[ $(head -c 4 "$layer/$file" | tr -d '\0') == $'\x7fELF' ]]; then install_libraries "$layer" "$file"; fi
        done < <(cd "$layer" && find "$tree" -type f \( -name '*.so' -o -perm /111 \))
    done
}

# Installs conda-forge's packages $2... into /opt/conda of layer $1. They need the recipe to unpack libc6.
install_conda() {
    local layer=$1
    shift
    command -v micromamba >/dev/null || { echo "micromamba not found: it installs $*" >&2; exit 1; }
    micromamba create --quiet --yes --always-copy --channel conda-forge \
        --prefix "$layer/opt/conda" --relocate-prefix /opt/conda "$@" >/dev/null
    rm -rf "$layer"/opt/conda/{conda-meta,include,man,share/doc,share/man,lib/*.a,lib/jvm/jmods,lib/jvm/lib/src.zip}
    (cd "$packages" && cp -a --parents usr/lib64/ld-linux* \
        usr/lib/*/{ld-linux*,lib{anl,c,dl,m,pthread,resolv,rt,util}.so.*} "$layer")
}

# Finishes image $3 from layer $1 with user 999, whose home is /data, and moves it to $2.
finish_conda_image() {
    add_user "$1" "${4:-app}" /data
    compression=1 add_layer "$1" data
    finish_image "$3" '{"User":"999:999","Env":["PATH=/opt/conda/bin:/usr/sbin:/usr/bin:/sbin:/bin","HOME=/data"],"WorkingDir":"/data"}' "$2"
}

# Adds user $2 with UID 999 and home directory $3 to layer $1.
add_user() {
    local layer=$1 name=$2 home=$3
    mkdir -p "$layer/etc" "$layer$home"
    cp "$work/base/etc/passwd" "$work/base/etc/group" "$layer/etc/"
    echo "$name:x:999:999:$name:$home:/bin/false" >>"$layer/etc/passwd"
    echo "$name:x:999:" >>"$layer/etc/group"
}

# --- image layout ---------------------------------------------------------------------------------------------------

# Writes stdin as a blob of the layout; prints its digest.
add_blob() {
    local digest
    cat >"$work/blob"
    digest=$(sha256sum <"$work/blob" | cut -d ' ' -f 1)
    mv "$work/blob" "$layout/blobs/sha256/$digest"
    echo "$digest"
}

# Adds the directory $1 as a layer; paths $2... belong to user 999 instead of root.
# Sorted names, zero timestamps and fixed owners make the layer reproducible.
add_layer() {
    local dir=$1 tar=$work/layer.tar digest path
    local flags=(--format=gnu --sort=name --mtime=@0 --numeric-owner -C "$dir")
    shift
    local excludes=()
    for path in "$@"; do excludes+=(--exclude="./$path"); done
    tar -cf "$tar" "${flags[@]}" --owner=0 --group=0 --anchored "${excludes[@]}" .
    if [[ $# -gt 0 ]]; then tar -rf "$tar" "${flags[@]}" --owner=999 --group=999 "${@/#/./}"; fi
    diff_ids+=("sha256:$(sha256sum <"$tar" | cut -d ' ' -f 1)")
    digest=$(gzip -n "-${compression:-6}" <"$tar" | add_blob)
    layers+=("$(descriptor application/vnd.oci.image.layer.v1.tar+gzip "$digest")")
}

descriptor() {
    printf '{"mediaType":"%s","digest":"sha256:%s","size":%d' "$1" "$2" "$(stat -c %s "$layout/blobs/sha256/$2")"
    printf '%s}' "${3-}"
}

joined() { local IFS=,; echo "$*"; }

machine() {
    case $(uname -m) in
    x86_64) echo amd64 ;;
    aarch64) echo arm64 ;;
    *) uname -m ;;
    esac
}

# Finishes image $1 with the OCI image config $2 (a JSON object) and moves it to $3.
finish_image() {
    local name=$1 config=$2 tar=$3 ids history digest annotation
    ids=$(joined "${diff_ids[@]/%/\"}")
    # buildah builds on an image only if its history has an entry for each layer.
    history=$(joined "${diff_ids[@]/*/'{"created":"1970-01-01T00:00:00Z"}'}")
    digest=$(printf '{"architecture":"%s","os":"linux","config":%s,"history":[%s],"rootfs":{"type":"layers","diff_ids":[%s]}}' \
        "$(machine)" "$config" "$history" "${ids//sha256:/\"sha256:}" | add_blob)
    digest=$(printf '{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","config":%s,"layers":[%s]}' \
        "$(descriptor application/vnd.oci.image.config.v1+json "$digest")" "$(joined "${layers[@]}")" | add_blob)
    annotation=$(printf ',"annotations":{"org.opencontainers.image.ref.name":"%s"}' "$name")
    printf '{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[%s]}' \
        "$(descriptor application/vnd.oci.image.manifest.v1+json "$digest" "$annotation")" >"$layout/index.json"
    printf '{"imageLayoutVersion":"1.0.0"}' >"$layout/oci-layout"
    tar -cf "$tar.new" --format=gnu --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner -C "$layout" .
    mv "$tar.new" "$tar"
}

# --- base layer -----------------------------------------------------------------------------------------------------

# Adds the base layer of every image: the standard directories, the users root and nobody, and busybox for all commands.
base_layer() {
    local layer=$work/base applet
    if [[ ! -d $layer ]]; then
        mkdir -p "$layer"/{dev,etc,home,mnt,proc,root,run,srv,sys,tmp,usr,var} "$layer"/usr/{bin,sbin,lib,lib64} \
            "$layer"/var/{lib,log,tmp}
        chmod 1777 "$layer/tmp" "$layer/var/tmp"
        chmod 700 "$layer/root"
        for applet in bin sbin lib lib64; do ln -s "usr/$applet" "$layer/$applet"; done
        printf 'root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n' >"$layer/etc/passwd"
        printf 'root:x:0:\nnogroup:x:65534:\n' >"$layer/etc/group"
        touch "$layer"/etc/{hosts,hostname,resolv.conf}
        printf 'passwd: files\ngroup: files\nhosts: files dns\n' >"$layer/etc/nsswitch.conf"
        install -m 755 "$(realpath "$packages/bin/busybox")" "$layer/usr/bin/busybox"
        for applet in $("$layer/usr/bin/busybox" --list); do
            [[ $applet == busybox ]] || ln -s busybox "$layer/usr/bin/$applet"
        done
    fi
    add_layer "$layer"
}

# --- main -----------------------------------------------------------------------------------------------------------

# Prints a hash of the scripts that build image $1. The image is rebuilt when the hash changes.
recipe() { cat "$here/build.sh" "$here/recipes/$1.sh" "$root/deploy/host/apt.sh" | sha256sum | cut -d ' ' -f 1; }

is_made() { [[ $force == no && -f $out/$1.tar && $(cat "$out/$1.tar.recipe" 2>/dev/null) == "$(recipe "$1")" ]]; }

make_image() {
    local image=$1 tar=$out/$1.tar
    layout=$work/layout-$image
    mkdir -p "$layout/blobs/sha256" "$work/$image"
    diff_ids=() layers=()
    base_layer
    "image_$image" "$work/$image" "$tar"
    recipe "$image" >"$tar.recipe"
    rm -rf "$layout" "${work:?}/$image"
    echo "$image: built target/images/$image.tar ($(stat -c %s "$tar") bytes, $(sha256sum <"$tar" | cut -c -12))"
}

force=no
images=()
for argument in "$@"; do
    case $argument in
    --help | -h) usage; exit ;;
    --force) force=yes ;;
    --all) mapfile -t images < <(recipes) ;;
    *)
        [[ -f $here/recipes/$argument.sh ]] || { usage >&2; exit 2; }
        images+=("$argument")
        ;;
    esac
done
umask 022
mkdir -p "$out"
work=$(mktemp -d "$out/build.XXXXXX")
trap 'rm -rf "$work"' EXIT
packages=$(realpath "$work")/packages
wanted=() missing=()
for image in "${images[@]:-${example_images[@]}}"; do
    if is_made "$image"; then
        echo "$image: target/images/$image.tar is up to date"
        continue
    fi
    . "$here/recipes/$image.sh"
    declare -n needed="packages_$image"
    wanted+=("${needed[@]}") missing+=("$image")
done
[[ ${#missing[@]} -gt 0 ]] || exit 0
unpack_packages busybox-static "${wanted[@]}"
for image in "${missing[@]}"; do make_image "$image"; done
