# Runs one of the scripts in .ci, for the other workflows.
name: Test

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true
      minutes:
        type: number
        required: true

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    # The tests need Debian 12 and root. They create network namespaces, and mount overlays below /tmp, which cannot be an overlay itself.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init
      volumes:
        - /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          # Earlier releases are built from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: sh -c "$COMMAND"
        env:
          COMMAND: ${{ inputs.command }}
      # The names of the logs contain colons, which an artifact cannot have.
      - if: failure() || cancelled()
        run: tar --create --gzip --ignore-failed-read --file logs.tar.gz target/ci target/release-checks
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ inputs.minutes }}-minutes
          overwrite: true
          path: logs.tar.gz
