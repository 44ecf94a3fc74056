# Builds the files of a tag, and attaches them to a draft release, which a maintainer then publishes.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    # Programs that are built on Debian 12 also run on later releases. buildah needs the privileges and the volume.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init
      volumes:
        - /var/lib/containers
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that deploy/release has set the version of the tag
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -m 1 '^## ' CHANGELOG.md | grep -F "## ${GITHUB_REF_NAME#v} (2"
      - name: Install the tools
        run: |
          tests/install
          apt-get install --yes --no-install-recommends buildah python3-dkim rpm
          rustup component add llvm-tools
      - run: deploy/release --pgo --out target/files
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: target/files

  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
      - name: Join the files of both architectures
        run: |
          cat amd64/SHA256SUMS arm64/SHA256SUMS >SHA256SUMS
          mv amd64/ppswitch* arm64/ppswitch* .
          sha256sum --check SHA256SUMS
      - name: Create the draft
        run: |
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "ppswitch ${GITHUB_REF_NAME#v}" \
            --notes "Read the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md) before you upgrade." \
            SHA256SUMS ppswitch*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
