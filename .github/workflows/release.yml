# When a tag is pushed, build the package and attach it to a GitHub release. It isn't uploaded to PyPI.
name: Release
on: {push: {tags: ["*"]}}
permissions: {}

jobs:
  tests:
    permissions: {contents: read}
    uses: ./.github/workflows/tests.yml

  # Checking out a private repository takes a token, so do it here and pass the source to the build job.
  source:
    needs: tests
    runs-on: ubuntu-latest
    permissions: {contents: read}
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - name: Check the tag against the version
        run: |
          version=$(python3 -I -c 'import sys, tomllib; print(tomllib.load(sys.stdin.buffer)["project"]["version"])' <pyproject.toml)
          if [ "$GITHUB_REF_NAME" != "$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but the version in pyproject.toml is $version. Nothing was released."
            exit 1
          fi
      - run: git archive --prefix=source/ --output=source.tar HEAD
      - uses: actions/upload-artifact@v7
        with: {name: source, path: source.tar, if-no-files-found: error}

  # The build runs code from PyPI, so it doesn't have access to the repository.
  build:
    needs: source
    runs-on: ubuntu-latest
    permissions: {}
    steps:
      - uses: actions/download-artifact@v8
        with: {name: source}
      - run: tar -xf source.tar
      - run: python3 -m venv venv && venv/bin/pip install -q build
      - run: venv/bin/python -m build --outdir dist source
      - uses: actions/upload-artifact@v7
        with: {name: dist, path: dist, if-no-files-found: error}

  # This is the only job with write access, so it doesn't run any code from the project or from PyPI.
  release:
    needs: build
    runs-on: ubuntu-latest
    permissions: {contents: write}
    steps:
      - uses: actions/download-artifact@v8
        with: {name: dist, path: dist}
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          version=$GITHUB_REF_NAME
          case $version in
            *a* | *b* | *rc* | *dev*) prerelease=true ;;
            *) prerelease=false ;;
          esac
          changelog=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$version/CHANGELOG.rst
          gh release create "$version" --verify-tag --prerelease="$prerelease" --title "Syzygy $version" \
            --notes "See the [changelog]($changelog). Install the attached wheel by its path." \
            "dist/syzygy_migrations-$version-py3-none-any.whl" "dist/syzygy_migrations-$version.tar.gz"
