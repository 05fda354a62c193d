"""Generates the reference pages of the manual, and runs its tutorials.

Start reading at ``reference``, which lists the generated pages and writes them.

    commands, metrics, ports, limits, kinds, experiments, python_names     one page each
    grpc_services                                                          one page, from the comments in proto/
    markdown                                                               tables and escaped text
    pages                                                                  all Markdown files, and their tables
    transcript                                                             the commands and the output of a tutorial
"""
