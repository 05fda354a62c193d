"""Writes the report of a run as text, JSON, JUnit XML and one self-contained HTML page.

Start with ``write``. ``text`` has the text and the JSON, and ``page`` the HTML, with ``plots``, ``chart`` and ``logs``.
``figures`` has the numbers that several of them show, and ``leaders`` says who led when.
``autoscaling`` has the charts of load, latency, pods and nodes.
``alerts`` has the chart and the lines of a run with Prometheus.
``story`` has the screen of the demo.
For a run of ``qd chaos app``, ``app`` has the text and the JSON, and ``app_page`` the top of the page.
``dependencies`` draws the calls between its services.
"""

from chaos.report.app import render_app
from chaos.report.text import as_dict, line, matrix, render, render_repeats, targets_met
from chaos.report.write import junit, write_all

__all__ = ["as_dict", "junit", "line", "matrix", "render", "render_app", "render_repeats", "targets_met", "write_all"]
