# Builds and publishes a release for a tag like v0.1.0. docs/development/releasing.md describes the steps before it.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  gate:
    uses: ./.github/workflows/ci.yml

  check-version:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: deploy/release/check-version "$GITHUB_REF_NAME"

  packages:
    needs: [gate, check-version]
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-latest }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    # Its libc is the oldest that the packages support.
    container: rust:1.89-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # Newer versions may require a newer Rust, which would show only after the tag is public.
      - run: cargo install cargo-deb --locked --version 3.8.0
      - run: cargo install cargo-cyclonedx --locked --version 0.5.10
      - run: BUILT_FROM=$(echo "$GITHUB_SHA" | cut -c1-9) deploy/release/build dist
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.arch }}
          path: dist/*
          if-no-files-found: error

  image:
    needs: [gate, check-version]
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-latest }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
      packages: write
    env:
      IMAGE: ghcr.io/${{ github.repository }}:${{ github.ref_name }}-${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker build --build-arg PROFILE=dist --build-arg COMMIT="${GITHUB_SHA:0:9}" --tag "${IMAGE,,}" .
      - run: docker run --rm "${IMAGE,,}" nsqlookupd --version
      - run: echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
        env:
          TOKEN: ${{ github.token }}
      - run: docker push "${IMAGE,,}"

  publish:
    needs: [packages, image]
    runs-on: ubuntu-latest
    permissions:
      contents: write
      packages: write
      id-token: write
      attestations: write
    env:
      IMAGE: ghcr.io/${{ github.repository }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          path: dist
          merge-multiple: true
      - uses: actions/attest-build-provenance@v3
        with:
          subject-path: dist/*
      - run: echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
      - name: Join the images of both architectures
        run: |
          tag="${IMAGE,,}:$GITHUB_REF_NAME"
          docker buildx imagetools create --tag "${IMAGE,,}:${GITHUB_REF_NAME#v}" "$tag-amd64" "$tag-arm64"
      - run: (cd dist && sha256sum -- * > SHA256SUMS)
      - run: deploy/release/notes "$GITHUB_REF_NAME" > notes.md
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md dist/*
