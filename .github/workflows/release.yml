name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    # The long run creates namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v4
      # The release contains parts of these packages.
      - run: apt-get update && apt-get install --yes libc6-dev ca-certificates
      - run: cargo xtask release --repository "$GITHUB_REPOSITORY"
      - run: cargo xtask long release
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: target/artifacts
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          path: artifacts
      - run: packaging/release/publish.sh "$GITHUB_REPOSITORY" "$GITHUB_REF_NAME" artifacts/*
        env:
          GH_TOKEN: ${{ github.token }}
