# Configuration of the documentation site. To view it, run pip install -e ".[docs]" and then mkdocs serve.
# docs/hooks.py adds the pages from the repository root and the reference of all experiment keys.
site_name: decentral
site_description: An emulator for decentralized learning, on one machine or a cluster
theme:
  name: material
  font: false
  features: [navigation.sections, navigation.top, content.code.copy, search.suggest]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: white
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: black
      toggle: { icon: material/weather-sunny, name: Light }
nav:
  - Getting started:
      - README.md
      - get-started.md
      - platforms.md
      - tutorial.md
      - questions.md
  - How-to guides:
      - choosing.md
      - datasets.md
      - own-model.md
      - own-algorithm.md
      - network.md
      - conditions.md
      - mobility.md
      - compression.md
      - attacks.md
      - privacy.md
      - sweeps.md
      - results.md
      - python.md
      - trackers.md
      - running.md
      - failures.md
      - gpu.md
      - hosts.md
      - slurm.md
      - from-decentralizepy.md
  - Explanations:
      - how-it-works.md
      - engines.md
      - statistics.md
      - glossary.md
  - Reference:
      - reference.md
      - api.md
      - algorithms.md
      - files.md
      - limits.md
  - Results:
      - papers/divshare.md
      - papers/mosaic.md
      - papers/full-length.md
      - papers/theory.md
      - studies.md
      - study-compression.md
      - study-models.md
      - study-churn.md
      - study-attacks.md
      - study-privacy.md
      - truth.md
      - speed.md
  - Project:
      - CHANGELOG.md
      - ARCHITECTURE.md
      - CONTRIBUTING.md
exclude_docs: "*.py"
not_in_nav: tests/
hooks: [docs/hooks.py]
extra_css: [style.css]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            heading_level: 2
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            members_order: source
            show_signature_annotations: true
            separate_signature: true
            docstring_options: { warnings: false }
markdown_extensions:
  - admonition
  - attr_list
  - toc: { permalink: true }
  - pymdownx.highlight
  - pymdownx.superfences
validation:
  nav: { omitted_files: warn }
  links: { anchors: warn, unrecognized_links: warn, not_found: warn }
