"""Reads the SVG of a chart."""

import re


def ticks(picture, axis):
    """Return the labels of the axis "x" or "y" in the picture's first chart, by their positions."""
    first = picture.partition("</svg>")[0]
    pattern = rf'<g id="{axis}tick_\d+">.*?<text [^>]* {axis}="(.*?)"[^>]*>(.*?)</text>'
    return {float(position): label for position, label in re.findall(pattern, first, re.DOTALL)}


def path_of(picture, color):
    """Return the path data of the curve with this number."""
    return re.search(rf'<path d="([^"]*)"[^>]*fill: none; stroke: var\(--c{color}\)', picture)[1]
