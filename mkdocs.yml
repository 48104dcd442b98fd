site_name: shoal
site_description: Elastic data-parallel training for PyTorch
site_dir: build/site
use_directory_urls: false
exclude_docs: |
  *.py
  *.toml
  __pycache__/
hooks:
  - docs/hooks.py

theme:
  name: material
  font: false  # The site loads nothing from other hosts.
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - search.highlight
extra_css:
  - style.css

plugins:
  - search:
      separator: '[\s\-.,:=()`"/]+'

markdown_extensions:
  - pymdownx.highlight:
      pygments_lang_class: true
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
      toc_depth: 4

# `--strict` turns these warnings into errors.
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Start:
      - tutorial.md
      - concepts.md
  - Guides:
      - Trainers: trainers.md
      - porting.md
      - state.md
      - data.md
      - loops.md
      - sharding.md
      - Restart mode: restart.md
      - Resizing: resizing.md
      - clusters.md
      - sync-rules.md
      - Advice and studies: advice.md
      - gpu.md
      - debugging.md
  - Papers:
      - papers/dynamic-sgd.md
      - Leader SGD: papers/leader-sgd.md
      - Batch size (Shallue et al.): papers/batch-size.md
      - papers/claims.md
      - papers/reproducing.md
  - Reference:
      - limits.md
      - results.md
      - reference/trainers.md
      - reference/scripts.md
      - reference/launcher.md
      - security.md
      - cli.md
      - API reference:
          - Overview: api.md
          - api/init.md
          - api/fleet.md
          - api/evaluation.md
          - api/state.md
          - api/steps.md
          - api/integrations.md
          - api/batch-policies.md
          - api/scaling.md
          - api/schedules.md
          - api/sync.md
          - api/custom-scaling.md
          - api/custom-sync.md
          - api/studies.md
          - api/data.md
          - api/errors.md
      - formats.md
      - changelog.md
  - Development:
      - architecture.md
      - contributing.md
