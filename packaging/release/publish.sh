#!/bin/bash
# Uploads a release to GitHub: one image for all architectures, the chart, and the files.
#   publish.sh OWNER/NAME TAG FOLDER...
# Each folder has the files of `cargo xtask release --repository OWNER/NAME` for one architecture.
# Needs buildah, helm and gh, a user in GITHUB_ACTOR, and that user's token in GH_TOKEN.
set -euo pipefail

: "${3:?usage: publish.sh OWNER/NAME TAG FOLDER...}"
repository=$1 tag=$2
shift 2
image=ghcr.io/${repository,,} version=${tag#v}
chart=ringway-$version.tgz
files=$(mktemp --directory)
trap 'rm -rf "$files"' EXIT

for folder; do
    if ! tar --extract --to-stdout --file "$folder/$chart" ringway/values.yaml |
        grep --fixed-strings --line-regexp "  repository: $image"; then
        echo "$folder has no release $version of $repository; check the tag, and --repository of the build" >&2
        exit 1
    fi
    (cd "$folder" && sha256sum --check --strict SHA256SUMS)
    cp "$folder"/ringway* "$files"
done
cd "$files"
sha256sum ringway* > SHA256SUMS

buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<< "$GH_TOKEN"
helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<< "$GH_TOKEN"
list=ringway-release-$$
buildah manifest create "$list"
for archive in "$files"/*.oci.tar; do buildah manifest add "$list" "oci-archive:$archive"; done
buildah manifest push --all --rm "$list" "docker://$image:$version"
helm push "$chart" "oci://$image/charts"
# Last, so that a visible release is complete.
gh release create "$tag" ./* --repo "$repository" --verify-tag --title "ringway $version" --notes "\
- [Changes and upgrade steps](https://github.com/$repository/blob/$tag/CHANGELOG.md)
- Image: \`$image:$version\`
- Chart: \`oci://$image/charts/ringway\`"
