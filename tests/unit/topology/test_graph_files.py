"""Tests of reading graphs and matrices from common file formats."""

from __future__ import annotations

import json
import re
import tracemalloc
from collections.abc import Callable
from io import StringIO
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from decentral.errors import ConfigError
from decentral.files.text import decode_text
from decentral.topology.graph_files import TextFormat, read_graph, read_matrix, read_undirected, sort_ids

RING = [(0, 1), (0, 4), (1, 2), (2, 3), (3, 4)]


def read(tmp_path: Path, content: str | bytes, n: int, text_format: TextFormat | None = None) -> Any:
    path = tmp_path / "graph"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return sorted(tuple(sorted(edge)) for edge in set(read_graph(path, n, text_format).edges()))


# Writers that save the same graph in different formats


def edgelist(graph: Any, **options: Any) -> str:
    return "\n".join(nx.generate_edgelist(graph, **options))


def neighbor_lists(graph: Any) -> list[list[Any]]:
    """Return the sorted neighbors of every node, in node order."""
    return [sorted(graph[node]) for node in sorted(graph)]


def numpy_text(graph: Any, **options: Any) -> str:
    file = StringIO()
    np.savetxt(file, nx.to_numpy_array(graph, nodelist=sorted(graph)), **options)
    return file.getvalue()


def r_table_text(graph: Any) -> str:
    """Format the adjacency matrix like R's ``write.table``.

    The columns are named V1, V2, ... and the rows 1, 2, ... The header has no cell above the row names.
    """
    table = nx.to_pandas_adjacency(graph, nodelist=sorted(graph), dtype=int)
    heading = " ".join(f'"V{i}"' for i in range(1, len(graph) + 1))
    lines = (f'"{i}" {" ".join(map(str, row))}' for i, row in enumerate(table.to_numpy(), 1))
    return "\n".join([heading, *lines])


def renumber_by_appearance(graph: Any) -> Any:
    """Renumber the nodes in order of appearance and store their names as attributes, like igraph and yEd."""
    names = {node: f"n{number}" for number, node in enumerate(graph)}
    renumbered = nx.relabel_nodes(graph, names)
    nx.set_node_attributes(renumbered, {name: str(node) for node, name in names.items()}, "name")
    return renumbered


def weighted(graph: Any) -> Any:
    graph = graph.copy()
    for number, (a, b) in enumerate(graph.edges()):
        graph[a][b]["weight"] = 0.5 + number
    return graph


WRITERS: dict[str, Callable[[Any], str]] = {
    "edges": lambda graph: edgelist(graph, data=False),
    "edges with data": edgelist,
    "edges with weights in braces": lambda graph: edgelist(weighted(graph)),
    "edges with weights": lambda graph: edgelist(weighted(graph), data=["weight"]),
    "edges after their number": lambda graph: f"{len(graph)}\n{edgelist(graph, data=False)}\n",
    "edges after both numbers": lambda graph: (
        f"{len(graph)} {len(graph.edges)}\n{edgelist(graph, data=False)}"
    ),
    "edges in a csv": lambda graph: "Source,Target,Type\n" + edgelist(graph, data=False, delimiter=","),
    "edges in pandas' csv": lambda graph: nx.to_pandas_edgelist(weighted(graph)).to_csv(),
    "edges and loops": lambda graph: edgelist(graph, data=False) + "\n{0} {0}\n".format(max(graph)),
    "edges both ways": lambda graph: edgelist(graph.to_directed(), data=False),
    "adjlist": lambda graph: "# ring\n" + "\n".join(nx.generate_adjlist(graph)),
    "neighbors": lambda graph: "\n".join(" ".join(map(str, row)) for row in neighbor_lists(graph)),
    "neighbors after their number": lambda graph: (
        f"{len(graph)}\n" + "\n".join(" ".join(map(str, row)) for row in neighbor_lists(graph))
    ),
    "matrix": numpy_text,
    "matrix of integers": lambda graph: numpy_text(graph, fmt="%d", delimiter=","),
    "matrix with ids": lambda graph: nx.to_pandas_adjacency(graph).to_csv(),
    "matrix of R": r_table_text,
    "graphml of igraph": lambda graph: "\n".join(nx.generate_graphml(renumber_by_appearance(graph))),
    "graphml": lambda graph: "\n".join(nx.generate_graphml(graph)),
    "gml": lambda graph: "\n".join(nx.generate_gml(graph)),
    "node-link": lambda graph: json.dumps(nx.node_link_data(graph, edges="edges")),
    "node-link, older": lambda graph: json.dumps(nx.node_link_data(graph, edges="links")),
    "adjacency data": lambda graph: json.dumps(nx.adjacency_data(graph)),
    "lists": lambda graph: json.dumps(neighbor_lists(graph)),
    "lists behind colons": lambda graph: "\n".join(f"{node}: {list(graph[node])}" for node in graph),
    "lists by node": lambda graph: json.dumps({str(node): list(graph[node]) for node in graph}),
}


@pytest.mark.slow_repeats
@pytest.mark.parametrize("how", WRITERS)
@settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(data=st.data())
def test_graph_is_read_correctly_or_refused_as_ambiguous(
    tmp_path: Path, how: str, data: st.DataObject
) -> None:
    """The nodes may appear in any order and may be numbered from 0 or 1."""
    n = data.draw(st.integers(3, 13))
    first = data.draw(st.integers(0, 1))
    order = data.draw(st.permutations(range(n)))
    graph = nx.Graph()
    graph.add_nodes_from(node + first for node in order)
    graph.add_edges_from((order[i] + first, order[i - 1] + first) for i in range(1, n))  # connected
    extra_edge = st.tuples(st.integers(0, n - 1), st.integers(0, n - 1)).filter(
        lambda edge: edge[0] != edge[1]
    )
    graph.add_edges_from((a + first, b + first) for a, b in data.draw(st.lists(extra_edge, max_size=2 * n)))
    expected = sorted(tuple(sorted((a - first, b - first))) for a, b in graph.edges())
    try:
        actual = read(tmp_path, WRITERS[how](graph), n)
    except ConfigError as error:
        assert "different graphs" in str(error)  # noqa: PT017
    else:
        assert actual == expected


@pytest.mark.parametrize("writer_name", WRITERS)
def test_format_of_a_ring_is_detected(tmp_path: Path, writer_name: str) -> None:
    """Neighbor lists are the exception, because each line of a ring has two numbers, just like an edge."""
    text = WRITERS[writer_name](nx.Graph(RING))
    if writer_name.startswith("neighbors") or writer_name == "lists":
        with pytest.raises(ConfigError, match=r'set topology.format = "edges" \(.*\) or "adjacency" \('):
            read(tmp_path, text, 5)
        assert read(tmp_path, text, 5, "adjacency") == RING
    else:
        assert read(tmp_path, text, 5) == RING


def test_nodes_are_numbered_by_their_ids_not_as_they_appear(tmp_path: Path) -> None:
    names = ["n10", "n2", "n1", "n0"]  # a path in this order
    for write in (edgelist, lambda graph: "\n".join(nx.generate_graphml(graph))):
        assert read(tmp_path, write(nx.path_graph(names)), 4) == [(0, 1), (1, 2), (2, 3)]
    assert sort_ids(["b", "a10", "a9", "10", "9", "a9"]) == ["9", "10", "a9", "a10", "b"]


def test_parallel_and_directed_edges_are_read_as_edges(tmp_path: Path) -> None:
    zoo = "graph [\n" + "".join(f'node [ id {i} label "same" ]\n' for i in range(3))
    zoo += "edge [ source 0 target 1 ] edge [ source 1 target 0 ] edge [ source 2 target 1 ]\n]"
    assert read(tmp_path, zoo, 3) == [(0, 1), (1, 2)]
    one_way = nx.DiGraph([(0, 1), (1, 2), (2, 0)])
    assert read(tmp_path, "\n".join(nx.generate_graphml(one_way)), 3) == [(0, 1), (0, 2), (1, 2)]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_text_is_read_with_its_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    for text in (edgelist(nx.Graph(RING)), "\n".join(nx.generate_graphml(nx.Graph(RING)))):
        assert read(tmp_path, text.replace("\n", "\r\n").encode(encoding), 5) == RING
    assert decode_text("ä\r\nb\rc".encode(encoding)) == "ä\nb\nc"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "is empty; write it again"),
        ("# nothing\n", "is empty"),
        ("0 1\n1 2\n2 3\n", "has 4 nodes, but the experiment has 3; set nodes = 4"),
        ("4\n0 1\n1 2\n", "line 3: the first line says that there are 4 nodes, but the other lines have 3"),
        ("0 1\n1 2\n2 0 1 1\n", "line 3: `2 0 1 1` is not an edge"),
        ("0 1\n1 two\n", "line 2: `1 two` is not a pair of numbers"),
        ("(0, 1)\n(1, 2)\n", "line 1: `(0` is not a node ID"),
        ("source,target\n", "line 1: the file has no edge"),
        ("0-1\n1-2\n2-0\n", "line 1: `0-1` is not an edge"),
        ("source target\n1 0 1\n2 1 2\n", "line 2: the line has 3 columns, but the header in line 1 has 2"),
        ("0 -1 5\n-1 0 5\n5 5 0\n", "nodes 0 and 1 is -1"),
        (
            '*Vertices 3\n1 "a"\n*Edges\n1 2',
            "with networkx.write_edgelist(",
        ),
        ("/* c */\ndigraph G\n{\n0 -> 1;\n}", "with networkx.write_edgelist("),
        ("<?xml version='1.0'?>\n<gexf version='1.2'/>", "cannot be read as GraphML"),
        ('{"edges": [[0, 1], [1, 2]]}', "entry edges is not a list"),
        ("0 1 0\n1 0 1\n0 0 0\n", "an edge from 1 to 2 and none back"),
        ('0,"1\n', "line 1 has a quoted cell"),
        ("3 2\n1 2\n1 3\n", "different graphs; if the line `3 2`"),
        ("[1, 2]", "entry 0 is not a list"),
        ("{}", "is not a graph"),
        ("[" * 100_000, "while decoding a JSON array"),
        (
            '{"nodes": [{"id": 1}], "links": [{"source": 1, "target": 2}]}',
            "lists 1 nodes, but its links",
        ),
        ("graph [ node [ id 0 ]", "cannot be read as GML (expected"),
        ("<html></html>", "cannot be read as GraphML"),
        ('<!DOCTYPE x [<!ENTITY a "b">]><graphml/>', "XML entities"),
    ],
)
def test_invalid_graph_file_is_refused_with_its_cause(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        read(tmp_path, text, 3)


def test_explicit_format_gives_a_specific_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"line 2: node 1 lists 2 .* does not list 1"):
        read(tmp_path, "1 2\n0 2\n0\n", 3, "adjacency")
    with pytest.raises(ConfigError, match="line 3: node 0 has two lines"):
        read(tmp_path, "0 1\n1\n0 1\n", 3, "adjlist")


def test_a_file_of_metis_is_read(tmp_path: Path) -> None:
    """The first line of a METIS file counts nodes and edges, and the nodes are numbered from 1."""
    assert read(tmp_path, "% c\n4 3\n2 3 4\n1\n1\n1\n", 4) == [(0, 1), (0, 2), (0, 3)]


def test_binary_or_missing_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"is a NumPy array"):
        read(tmp_path, b"\x93NUMPY\x01\x00", 3)
    with pytest.raises(ConfigError, match=r"not UTF-8; save it as text"):
        read(tmp_path, b"\x80\x00", 3)
    with pytest.raises(ConfigError, match=r"cannot be read \((No such file|.*not f(ou|i)nd)"):
        read_graph(tmp_path / "absent", 3)


MARKUP = ["<graphml>", "</graphml>", "<graph>", "</graph>", "<node/>", "<node id='1'/>"]
GML = ["graph [", "node [ id 1 ]", "edge [ source 1 target 1 ]"]
JSON = ['{"nodes":', '"links"', '"source"']
PIECES = st.sampled_from([*'0123x,; \t\n\n#"{}[]:', "-1", "1.5", "nan", *MARKUP, *GML, *JSON])


@pytest.mark.slow
@settings(max_examples=500, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(text=st.one_of(st.lists(PIECES, max_size=30).map("".join), st.text(), st.binary()))
def test_any_content_is_a_graph_or_refused(tmp_path: Path, text: str | bytes) -> None:
    path = tmp_path / "graph"
    path.write_bytes(text if isinstance(text, bytes) else text.encode("utf-8", "surrogatepass"))
    for reader in (read_graph, lambda path, n: read_matrix(path, n)[1]):
        try:
            actual = reader(path, 3)
        except ConfigError:
            continue
        assert len(actual) == 3


MATRIX = [[0.0, 5.5, 9.0], [5.0, 0.0, 4.0], [9.0, 4.0, 0.0]]


@pytest.mark.parametrize(
    "text",
    [
        "0,5.5,9\n5,0,4\n9,4,0\n",
        "0 5.5 9\n5 0 4\n9 4 0",
        "0;5,5;9\n5;0;4\n9;4;0\n",  # from a spreadsheet with decimal commas
        "% a, b\n\n0\t5,5\t9\n5\t0\t4\n9\t4\t0\n",
        ",0,1,2\n0,0,5.5,9\n1,5,0,4\n2,9,4,0\n",
        "0,1,2\n0,5.5,9\n5,0,4\n9,4,0\n",
        "from,a,c,b\na,0,9,5.5\nc,9,0,4\nb,5,4,0\n",  # rows and columns get sorted by name
    ],
)
def test_matrices_are_read_as_spreadsheets_and_programs_write_them(tmp_path: Path, text: str) -> None:
    (tmp_path / "m.csv").write_text(text)
    assert read_matrix(tmp_path / "m.csv", 3)[1].tolist() == MATRIX


def test_a_matrix_may_lack_its_diagonal(tmp_path: Path) -> None:
    (tmp_path / "m.csv").write_text(",5.5,9\n5,,4\n9,4,\n")
    actual = read_matrix(tmp_path / "m.csv", 3).values
    assert np.isnan(np.diag(actual)).all()
    assert np.nan_to_num(actual).tolist() == MATRIX


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("0,1\n1,0\n", "has 2 nodes, but the experiment has 3"),
        ("0,1,2,3\n1,0,2,3\n1,2,0,3\n1,2,3,0\n", "has 4 nodes, but the experiment has 3"),
        ("0,1,2\n1,0\n1,2,0\n", "line 2: the line has 2 numbers, but the matrix has 3 rows; write 3 lines"),
        ("0,1,2\n1,x,2\n1,2,0\n", "line 2: `x` is not a number"),
        (",a,b,c\na,0,1,2\nb,1,0,2\nd,1,2,0\n", "line 1: the first line and the first column"),
    ],
)
def test_invalid_matrix_is_refused(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "m.csv").write_text(text)
    with pytest.raises(ConfigError, match=re.escape(message)):
        read_matrix(tmp_path / "m.csv", 3)


def test_matrix_may_have_a_sep_line_and_trailing_separators(tmp_path: Path) -> None:
    (tmp_path / "m.csv").write_text("sep=;\n1;2,5;;\n4;3;;\n")
    assert read_matrix(tmp_path / "m.csv", 2)[1].tolist() == [[1, 2.5], [4, 3]]


RING_EDGE_LINES = ["0,1", "1,2", "2,3", "3,0"]
RING_MATRIX_LINES = ["0,1,0,1", "1,0,1,0", "0,1,0,1", "1,0,1,0"]


@pytest.mark.parametrize(
    ("above", "body"),
    [
        (["Who talks to whom,"], RING_EDGE_LINES),
        (["Who talks to whom,", "source,target"], RING_EDGE_LINES),
        (["Von,Nach"], RING_EDGE_LINES),
        (["Von,Nach", "Nr.,Nr."], RING_EDGE_LINES),
        (["source,target", "(id),(id)"], RING_EDGE_LINES),
        (["Friends,"], RING_EDGE_LINES),
        (["My network,,,"], RING_MATRIX_LINES),
        (
            ["My network,,,,", ",a,b,c,d"],
            [f"{name},{line}" for name, line in zip("abcd", RING_MATRIX_LINES, strict=True)],
        ),
        (["Our village,"], ["ann,bob", "bob,cid", "cid,dan", "dan,ann"]),
    ],
)
def test_titles_and_units_above_a_table_are_skipped(
    above: list[str], body: list[str], tmp_path: Path
) -> None:
    path = tmp_path / "graph.csv"
    path.write_text("\n".join([*above, *body]))
    assert read_undirected(path, 4).neighbors == ((1, 3), (0, 2), (1, 3), (0, 2))


@pytest.mark.parametrize("first", ["ann,", "x1,0", "ann,bob,0.5,0.5"])
def test_malformed_first_edge_is_not_skipped_as_a_title(first: str, tmp_path: Path) -> None:
    path = tmp_path / "graph.csv"
    numbers = first == "x1,0"
    path.write_text(
        "\n".join([first, *(RING_EDGE_LINES if numbers else ["ann,bob", "bob,cid", "cid,dan", "dan,ann"])])
    )
    with pytest.raises(ConfigError):
        read_undirected(path, 4)


@pytest.mark.parametrize("cell", ["NA", "#REF!", "l"])
def test_error_names_the_non_numeric_matrix_cell(cell: str, tmp_path: Path) -> None:
    path = tmp_path / "graph.csv"
    path.write_text("\n".join([*RING_MATRIX_LINES[:2], f"0,{cell},0,1", RING_MATRIX_LINES[3]]))
    with pytest.raises(ConfigError, match=f"line 3: `{cell}` is not a number"):
        read_undirected(path, 4)


def test_wrong_node_count_is_reported_if_the_format_is_given(tmp_path: Path) -> None:
    path = tmp_path / "graph.txt"
    path.write_text("0 1\n1 2\n2 3\n3 0\n")
    with pytest.raises(ConfigError, match=r"\b4\b.*\b6\b"):
        read_graph(path, 6, "edges")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (",a,b,c,Notes\na,0,1,2,checked\nb,1,0,2,\nc,1,2,0,old\n", "`Notes`; remove notes and totals"),
        ("My sites\n,a,b,c\na,0,1,2\nb,1,0,2\nc,1,2,0\nTotal,2,3,4\n", "line 2: .*`Total`; remove notes"),
        (",0,1,2\n0,0,1,2\n1,1,0,2\n2,1,2,0\nSumme,2,3,4\n", "`Summe`; remove notes"),
        (",a,b,c,Total\na,0,1,2,3\nb,1,0,2,3\nc,1,2,0,3\nTotal,2,3,4,9\n", "`Total`; remove notes"),
        (",Oslo,Tokyo,Rome\nOslo,0,1,2\nTokio,1,0,2\nRome,1,2,0\n", "`Tokyo` and `Tokio`; .* spelling"),
    ],
)
@pytest.mark.parametrize("reader", [read_matrix, read_graph])
def test_notes_totals_and_misspellings_are_named(
    tmp_path: Path, reader: Any, text: str, message: str
) -> None:
    (tmp_path / "m.csv").write_text(text)
    with pytest.raises(ConfigError, match=message):
        reader(tmp_path / "m.csv", 3)


@pytest.mark.parametrize("text", ["0,5,9\n5,0,4\n9,4,0\n14,9,13\n", "0,5,9,14\n5,0,4,9\n9,4,0,13\n"])
def test_totals_without_a_label_do_not_turn_values_into_ids(tmp_path: Path, text: str) -> None:
    (tmp_path / "m.csv").write_text(text)
    with pytest.raises(ConfigError, match="extra last line or column"):
        read_matrix(tmp_path / "m.csv", 3)


@pytest.mark.parametrize("how", ["edges", "edges in a csv", "graphml"])
def test_a_misspelled_node_is_named(tmp_path: Path, how: str) -> None:
    graph = nx.Graph([("Oslo", "Tokyo"), ("Tokyo", "Rome"), ("Rome", "Oslo"), ("Rome", "Tokio")])
    with pytest.raises(ConfigError, match='"Tokio" may be a misspelling of a name like "Tokyo"'):
        read(tmp_path, WRITERS[how](graph), 3)
    with pytest.raises(ConfigError, match="has 12 nodes, but the experiment has 3; set"):
        read(tmp_path, WRITERS[how](nx.cycle_graph([f"node{i}" for i in range(12)])), 3)


@pytest.mark.slow
def test_repeated_lines_take_no_more_memory_than_their_text(tmp_path: Path) -> None:
    read(tmp_path, "0 1\n1 2\n2 3\n3 4\n", 5)  # imports networkx's modules
    repeated, peaks = "0 1 {}\n1 2 {}\n" * 80_000, []
    for times in (1, 2):
        content = (repeated * times + "2 3 {}\n3 4 {}\n4 0 {}\n").encode()
        tracemalloc.start()
        try:
            assert read(tmp_path, content, 5) == RING
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert peaks[1] - peaks[0] < 2 * len(repeated)


def test_repeated_lines_keep_line_numbers_and_counts(tmp_path: Path) -> None:
    edges = "0 1\n\n" * 200 + "1 2\n2 3\n3 4\n4 0\n"
    assert read(tmp_path, f"5 204\n{edges}", 5) == RING
    with pytest.raises(ConfigError, match="line 405: `4 x` is not a pair of numbers"):
        read(tmp_path, f"{edges}4 x\n0 1\n1 3\n", 5, "edges")


@pytest.mark.parametrize("how", ["matrix of integers", "neighbors"])
def test_equal_rows_of_other_formats_are_not_dropped(tmp_path: Path, how: str) -> None:
    text = "#\n" * 300 + WRITERS[how](nx.star_graph(99))
    assert read(tmp_path, text, 100) == [(0, leaf) for leaf in range(1, 100)]
