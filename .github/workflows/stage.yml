# Runs one stage of .ci/run. The tests need Debian's packages, and root for network namespaces and containers.
name: stage
on:
  workflow_call:
    inputs:
      stage: {type: string, required: true}
      minutes: {type: number, required: true}
permissions:
  contents: read
jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    container:
      image: debian:12
      # containerd cannot mount overlays on the container's own overlay, so /tmp is a volume.
      options: --privileged --init --volume /tmp
    steps:
      - name: Allow user namespaces without root, which the runner's AppArmor restricts even in this container
        run: |
          setting=/proc/sys/kernel/apparmor_restrict_unprivileged_userns
          if [ -e "$setting" ]; then echo 0 > "$setting"; fi
      - run: apt-get update && apt-get install -y --no-install-recommends bzip2 ca-certificates git make
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # the tests of upgrades unpack earlier releases
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install Python and Node.js, which are too old in Debian 12
        run: |
          micromamba create --yes --prefix /opt/tools --channel conda-forge "python=$(cat .python-version)" nodejs=26
          echo /opt/tools/bin >> "$GITHUB_PATH"
      - run: git config --global --add safe.directory '*'
      - run: .ci/run "$STAGE"
        env:
          STAGE: ${{ inputs.stage }}
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: reports-${{ inputs.stage }}
          path: reports/
