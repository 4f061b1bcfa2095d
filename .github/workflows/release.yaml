# Publishes a release when a tag such as v0.5.0 is pushed.
#
# The repository variable IMAGE_PREFIX names a registry and a path in it, such as
# registry.example/team. The image becomes PREFIX/untorn, and the chart oci://PREFIX/charts/untorn.
# GitHub's own registry needs nothing else. Others need the secrets REGISTRY_USER and
# REGISTRY_PASSWORD.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
  packages: write
jobs:
  advisories:
    uses: ./.github/workflows/advisories.yaml
  release:
    needs: advisories
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      PREFIX: ${{ vars.IMAGE_PREFIX }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build
        run: .ci/release --repository "${PREFIX:?set the repository variable IMAGE_PREFIX}/untorn" --out target/files
      - name: Test the image
        run: sudo tests/image --image "$PREFIX/untorn:${GITHUB_REF_NAME#v}" demo health
      - name: Push the image and the chart
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          docker login "${PREFIX%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          helm registry login "${PREFIX%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          docker push "$PREFIX/untorn:$version"
          helm push "target/files/untorn-$version.tgz" "oci://$PREFIX/charts"
      - name: Publish the files
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { wanted = $2 == version; next } wanted' CHANGELOG.md >target/notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file target/notes.md target/files/*
