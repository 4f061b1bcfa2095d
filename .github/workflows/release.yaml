# Publishes a release when a tag such as v0.6.0 is pushed, and only if the tests pass on that commit.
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
  contents: read
env:
  PREFIX: ${{ vars.IMAGE_PREFIX }}
jobs:
  advisories:
    uses: ./.github/workflows/advisories.yaml
  tests:
    uses: ./.github/workflows/tests.yaml
  # Each architecture is built on its own kind of machine, where its image can also be run.
  build:
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v4
      - name: Build
        run: .ci/release --repository "${PREFIX:?set the repository variable IMAGE_PREFIX}/untorn" --out target/files
      - name: Test the image
        run: sudo tests/packaging/image --image "$PREFIX/untorn:${GITHUB_REF_NAME#v}" demo health
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: target/files
  publish:
    needs: [advisories, tests, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          path: target/built
      - name: Collect the files
        run: |
          # The files for amd64 come last, so that theirs are the ones without an architecture.
          mkdir target/files
          cp target/built/arm64/* target/files
          cp target/built/amd64/* target/files
          cd target/files
          rm SHA256SUMS
          sha256sum -- * >../SHA256SUMS
          mv ../SHA256SUMS .
      - name: Push the images and the chart
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          image=$PREFIX/untorn:$version
          docker login "${PREFIX%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          helm registry login "${PREFIX%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          for architecture in amd64 arm64; do
              docker load --input "target/files/untorn_${version}_linux_$architecture.image.tar.gz"
              docker tag "$image" "$image-$architecture"
              docker push "$image-$architecture"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          helm push "target/files/untorn-$version.tgz" "oci://$PREFIX/charts"
      - name: Publish the files
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { wanted = $2 == version; next } wanted' CHANGELOG.md >target/notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file target/notes.md target/files/*
