version: 2
updates:
  - package-ecosystem: cargo
    directories: [/, /cluster-tests/fuzz]
    schedule:
      interval: monthly
    groups:
      crates:
        update-types: [minor, patch]
    # Cargo.toml explains why these are pinned.
    ignore:
      - dependency-name: bincode
      - dependency-name: chitchat
      - dependency-name: idna_adapter

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
