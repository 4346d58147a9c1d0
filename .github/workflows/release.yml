# A tag like v0.1.0 tests, builds and publishes a release.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # The tests need Debian 12, namespaces and loop devices. Their folders cannot be on the container's overlay file system.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /tmp --volume /dev:/dev
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Check the tag against Cargo.toml
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: git config --global --add safe.directory "$PWD" && rustup component add clippy rustfmt
      - run: scripts/test full
      - run: scripts/test extra
      - run: scripts/release
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist

  # The programs for these systems were cross-compiled, so this is their first run on a real machine.
  try:
    needs: build
    strategy:
      matrix:
        system: [macos-latest, macos-15-intel, ubuntu-24.04-arm]
    runs-on: ${{ matrix.system }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - run: sh dist/install.sh --to bin && mkdir project && bin/disco --dir project init
      - if: runner.os == 'Linux'
        run: bin/disco --dir project bootstrap --yes && bin/disco --dir project destroy --yes
      - if: runner.os == 'macOS'
        name: Run client.js up to its first local node
        run: bin/disco --dir project bootstrap --yes 2>&1 | tee /dev/stderr | grep -q 'needs Linux'

  publish:
    needs: try
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - name: Push the images
        run: |
          buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
          for image in node builder; do
            buildah manifest create "$image"
            for archive in dist/disco-"$image"-*.tar; do buildah manifest add "$image" "docker-archive:$archive"; done
            buildah manifest push --all "$image" "docker://ghcr.io/${GITHUB_REPOSITORY,,}/$image:${GITHUB_REF_NAME#v}"
          done
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file CHANGELOG.md dist/*
