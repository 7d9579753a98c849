name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  # This job runs code from the package index, so it may neither sign nor publish.
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    container:
      image: python:3.15-bookworm
      options: --init
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Check that the tag names this version, and that the changelog has it
        run: |
          version=$(PYTHONPATH=src python3 -c 'import atoll; print(atoll.__version__)')
          [ "$GITHUB_REF_NAME" = "v$version" ] || { echo "::error::The tag must be v$version."; exit 1; }
          awk -v version="$version" '/^## / { is_wanted = $2 == version && !/[Uu]nreleased/; next } is_wanted' CHANGELOG.md >notes.md
          [ -s notes.md ] || { echo "::error::CHANGELOG.md has no dated part for $version."; exit 1; }
      - run: make test-install
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: release
          path: |
            dist
            notes.md
          if-no-files-found: error
      - run: make docs
      - uses: actions/upload-pages-artifact@fc324d3547104276b827a68afc52ff2a11cc49c9 # v5.0.0
        with:
          path: build/manual

  images:
    name: image for ${{ matrix.build }}
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 90
    permissions:
      contents: read
      packages: write
      id-token: write
      attestations: write
    strategy:
      matrix:
        build: [cpu, cu132]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Name the image
        id: image
        run: echo "name=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_OUTPUT"
      - name: Make room for the GPU libraries
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Build and try the image
        env:
          BUILD: ${{ matrix.build }}
        run: |
          docker build -f docker/Dockerfile -t atoll:local \
            --build-arg "TORCH_INDEX_URL=https://download.pytorch.org/whl/$BUILD" --build-arg "CUDA=${BUILD#cpu}" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker run --rm -v "$PWD:/source:ro" --entrypoint python3 atoll:local /source/.ci/lock.py --verify
          docker run --rm --init --entrypoint atoll atoll:local swarm --nodes 2 --rounds 3
      - uses: docker/login-action@650006c6eb7dba73a995cc03b0b2d7f5ca915bee # v4.2.0
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Push the image
        id: push
        env:
          IMAGE: ${{ steps.image.outputs.name }}
          BUILD: ${{ matrix.build }}
        run: |
          tag=$IMAGE:${GITHUB_REF_NAME#v}-$BUILD
          docker tag atoll:local "$tag"
          docker push "$tag"
          digest=$(docker buildx imagetools inspect "$tag" --format '{{json .Manifest}}' | jq -er .digest)
          echo "digest=$digest" >>"$GITHUB_OUTPUT"
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true
          create-storage-record: false

  publish:
    needs: [build, images]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-path: dist/*
      - name: Publish the wheel and the source archive
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "atoll ${GITHUB_REF_NAME#v}" --notes-file notes.md

  manual:
    needs: publish
    if: vars.PUBLISH_MANUAL == 'true'
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@cd2ce8fcbc39b97be8ca5fce6e763baed58fa128 # v5.0.0
