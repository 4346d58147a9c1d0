# Builds the files of a release, uploads them as the artifact `dist`, and then tries them. It waits for no other tests.
name: packages
on:
  workflow_dispatch:
  workflow_call:
permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        target: [x86_64, aarch64, macos-aarch64, macos-x86_64]
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$PWD" && apt-get update -qq && apt-get install -qq python3-venv
      - run: scripts/static ${{ matrix.target }}
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.target }}
          path: target/static/${{ matrix.target }}

  # Each package has the `discod` of both architectures, so packing waits for all builds.
  pack:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - uses: actions/download-artifact@v8
        with:
          pattern: "*64"
          path: target/static
      - run: git config --global --add safe.directory "$PWD" && apt-get update -qq && apt-get install -qq python3-venv
      # Artifacts lose their file modes. The SBOM names the compiler that has built the programs.
      - run: chmod +x target/static/*/disco* && scripts/tools rust
      - if: github.ref_type == 'tag'
        run: echo "DISCO_URL=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME" >>"$GITHUB_ENV"
      - run: DISCO_PROGRAMS=target/static scripts/release
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: target/dist

  # The runner is both the laptop and the server, with real systemd, AppArmor and Docker Hub.
  smoke:
    needs: pack
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - name: Let the runner log in to itself
        run: |
          sudo apt-get update -qq && sudo apt-get install -qq openssh-server
          sudo ssh-keygen -A && sudo systemctl start ssh
          mkdir -p ~/.ssh && ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519
          cat ~/.ssh/id_ed25519.pub >>~/.ssh/authorized_keys
          chmod go-w ~ ~/.ssh ~/.ssh/authorized_keys
          # Unlike on a server, everybody may write to this folder on a runner.
          sudo chmod go-w /usr/local/bin
      - run: |
          fingerprint=$(ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub | cut -d' ' -f2)
          scripts/releasing/smoke/run dist "$USER@$(hostname -I | cut -d' ' -f1)" --host-key "$fingerprint"
      - if: failure()
        run: sudo journalctl --no-pager --unit 'disco*'

  # `disco` for macOS is cross-compiled, so this is its first run on a Mac.
  macos:
    needs: pack
    strategy:
      matrix:
        system: [macos-latest, macos-15-intel]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - run: sh dist/install.sh --to bin && mkdir project && bin/disco --dir project init
      - name: Run client.js up to its first local node
        run: bin/disco --dir project bootstrap --yes 2>&1 | tee /dev/stderr | grep -q 'needs Linux'
