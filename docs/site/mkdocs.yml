# `make docs` copies the pages to docs_dir with their paths, so that the same links work here and in the repository.
site_name: IoTDB cluster
docs_dir: ../../build/pages
site_dir: ../../build/site
strict: true
use_directory_urls: false
hooks: [navigation.py]
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
theme:
  name: material
  font: false # the site must work without the internet
  features: [content.code.copy, navigation.footer, search.highlight]
markdown_extensions:
  - pymdownx.superfences
  - sane_lists
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # the same anchors as GitHub
