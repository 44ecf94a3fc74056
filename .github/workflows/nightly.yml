name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all-tests:
    uses: ./.github/workflows/test.yml
    with:
      command: .ci/release
      minutes: 360

  advisories:
    uses: ./.github/workflows/test.yml
    with:
      command: .ci/check advisories
      minutes: 30
