"""The parts of the page that `analysis.report` writes: options, run selection, sections and template."""
