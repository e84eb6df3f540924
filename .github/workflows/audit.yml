# Weaknesses become known after the code that has them was merged.
name: audit
on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - run: cargo install --locked cargo-deny
      # `make audit` skips the advisories if it cannot fetch them. Here that is a failure.
      - run: cargo deny fetch db
      - run: make audit
