"""Escape text, such as the name of an arm, so that LaTeX and Markdown show it literally."""

from __future__ import annotations

import re
import unicodedata

_GREEK = {
    "αβγδεζηθικλμνξοπρςστυφχψω": (
        r"\alpha \beta \gamma \delta \varepsilon \zeta \eta \theta \iota \kappa \lambda \mu \nu \xi o \pi "
        r"\rho \varsigma \sigma \tau \upsilon \varphi \chi \psi \omega"
    ),
    "ΓΔΘΛΞΠΣΥΦΨΩϵϕϑ": (
        r"\Gamma \Delta \Theta \Lambda \Xi \Pi \Sigma \Upsilon \Phi \Psi \Omega \epsilon \phi \vartheta"
    ),
}
_SYMBOLS = {
    "<>|±\u2212\u00d7÷·≤≥≠≈\u223c∞": r"< > | \pm - \times \div \cdot \leq \geq \neq \approx \sim \infty",
    "→←↔↑↓∇∂∈√∑\u2113†‡°": (
        r"\to \gets \leftrightarrow \uparrow \downarrow \nabla \partial \in \surd \Sigma \ell \dagger "
        r"\ddagger ^\circ"
    ),
}
_TEXT = {
    "#$%&_{}": r"\# \$ \% \& \_ \{ \}",
    '\\^~"`[]*': r"\textbackslash{} \^{} \~{} \texttt{\char34} \`{} {[} {]} {*}",
    "ßæÆœŒøØłŁ": r"\ss{} \ae{} \AE{} \oe{} \OE{} \o{} \O{} \l{} \L{}",
    "\u2013—…\u2018\u2019“”": r"\textendash{} \textemdash{} \dots{} {`} {'} {``} {''}",
    "\u202f\u00a0": r"\, ~",
    "ΑΒΕΖΗΙΚΜΝΟΡΤΧ": "A B E Z H I K M N O P T X",  # noqa: RUF001
}
_LATEX = {
    character: template.format(command)
    for template, table in (("${}$", _GREEK | _SYMBOLS), ("{}", _TEXT))
    for characters, commands in table.items()
    for character, command in zip(characters, commands.split(), strict=True)
}
"""The LaTeX code for each special character. It needs no package, and works with every font encoding."""
_ACCENTS = dict(
    zip(
        "\u0300\u0301\u0302\u0303\u0304\u0306\u0307\u0308\u030a\u030b\u030c\u0327",
        "`'^~=u.\"rHvc",
        strict=True,
    )
)
"""The LaTeX command for each combining accent."""
_SCRIPTS = {"<super>": r"\textsuperscript", "<sub>": r"\textsubscript"}
CODE_POINT = "{[}U+"
"""The start of the LaTeX code that stands for a character which pdfLaTeX cannot typeset."""


def escape_latex(text: str) -> str:
    """Return ASCII code that makes LaTeX typeset ``text``, in one line.

    Greek letters, accented Latin letters and common symbols become commands. Any other character, such as a
    Chinese one, is shown as its code point: ``[U+4E2D]``.
    """
    # Keep apart the characters that LaTeX would join, such as "--" into a dash.
    parts = re.split(r"(?<=[-',])(?=[-',])", unicodedata.normalize("NFC", _join_lines(text)))
    return "{}".join("".join(map(_escape_character, part)) for part in parts)


def _escape_character(character: str) -> str:
    if character in _LATEX:
        return _LATEX[character]
    if character.isascii() and character.isprintable():
        return character
    letter, *accents = list(unicodedata.normalize("NFD", character))
    if letter.isascii() and letter.isalpha() and len(accents) == 1 and accents[0] in _ACCENTS:
        return f"\\{_ACCENTS[accents[0]]}{{{letter}}}"
    if (plain := unicodedata.normalize("NFKC", character)) != character:  # such as the micro sign
        script = _SCRIPTS.get(unicodedata.decomposition(character).partition(" ")[0], "")
        return f"{script}{{{escape_latex(plain)}}}"
    return f"{CODE_POINT}{ord(character):04X}{{]}}"


# Not every Markdown dialect accepts a backslash before these characters, but all accept HTML entities.
_MARKDOWN = str.maketrans(
    {"&": "&amp;", "<": "&lt;", ">": "&gt;", "$": "&#36;", "~": "&#126;", "^": "&#94;"}
    | {character: f"\\{character}" for character in "\\`*_[]{}|"}
)


def escape_markdown(text: str) -> str:
    """Return Markdown that shows ``text`` literally, in one line that may be the cell of a table."""
    return _join_lines(text).translate(_MARKDOWN)


def _join_lines(text: str) -> str:
    """Replace line breaks and tabs with spaces."""
    return " ".join(text.splitlines()).replace("\t", " ")
