import pytest
from hypothesis import given
from hypothesis import strategies as st

from spegel_gossip.errors import DecodeError
from spegel_gossip.swarm.mesh import SOURCES, Mesh
from spegel_gossip.swarm.pieces import (
    FRAME,
    MEMORY_BUDGET,
    NONE,
    REFUSED,
    WINDOW,
    Layout,
    Link,
    Offer,
    Supply,
    Upload,
    Want,
    Window,
    pack_frame,
    piece_size,
    unpack_frame_untrusted,
)

KIB, MIB = 1 << 10, 1 << 20
LAYOUT = Layout(100 * MIB)
EVERYTHING = (1 << LAYOUT.count) - 1


@pytest.mark.parametrize(
    ("size", "expected"), [(1, 64 * KIB), (5 * MIB, 128 * KIB), (8 * MIB, 256 * KIB), (1 << 40, 512 * KIB)]
)
def test_the_piece_size_is_part_of_the_wire_format(size, expected):
    assert piece_size(size) == expected


def test_a_frame_keeps_its_bytes():
    assert pack_frame(3, NONE, 0b1010_0111).hex() == "00000003ffffffff00000003000000050000000000000005"


@given(st.integers(0, 100), st.integers(0, 50), st.integers(0, (1 << WINDOW) - 1))
def test_a_file_and_a_window_survive_the_wire(stored, gap, window):
    pieces = (1 << stored) - 1 | window << stored + gap
    assert unpack_frame_untrusted(pack_frame(NONE, 0, pieces), LAYOUT) == (NONE, 0, pieces)


@given(st.binary(min_size=FRAME.size, max_size=FRAME.size))
def test_a_frame_never_names_a_piece_outside_the_blob(data):
    try:
        first, second, pieces = unpack_frame_untrusted(data, LAYOUT)
    except DecodeError:
        return
    assert max(first + 1, second + 1, pieces.bit_length()) <= LAYOUT.count


def test_a_source_suggests_another_piece_to_each_reader():
    supply = Supply(LAYOUT)
    supply.stored = LAYOUT.size
    assert [supply.answer(Upload(), Want(NONE, 0b111)).suggested for _ in range(4)] == [0, 1, 2, 0]


def test_a_source_refuses_a_piece_that_it_lacks_and_offers_it_later():
    supply, upload = Supply(LAYOUT), Upload()
    assert supply.answer(upload, Want(0, 0b1)) == Offer(REFUSED, NONE, 0)
    assert supply.news(upload) is None

    supply.stored = LAYOUT.piece_size
    assert supply.news(upload) == Offer(NONE, 0, 0b1)


def test_a_piece_is_taken_from_one_link_until_it_is_overdue():
    window = Window(LAYOUT, 0)
    window.move(offset=0, stored=0, share=2 * LAYOUT.piece_size)
    slow, fast = window.links["slow"], window.links["fast"] = Link("slow", 0b11, 0), Link("fast", 0b11, 0)
    assert [want.take for _, want in window.wants(0.0, keepalive=9.0)] == [0, 1]
    assert window.receive(fast, Offer(1, 0, 0b11), b"", 0.1)

    assert window.wants(0.2, keepalive=9.0) == []
    assert window.wants(0.4, keepalive=9.0) == [(fast, Want(0, 0))]
    assert window.receive(fast, Offer(0, NONE, 0b11), b"", 0.5)
    assert not window.receive(slow, Offer(0, NONE, 0b11), b"", 0.6)


def test_a_window_that_shrinks_drops_the_pieces_beyond_its_share():
    window = Window(LAYOUT, 0)
    window.move(offset=0, stored=0, share=MEMORY_BUDGET)
    for piece in range(WINDOW + 1):
        window.receive(Link("a", taking=piece, asked_at=0.0), Offer(piece, NONE, EVERYTHING), b"", 1.0)
    assert len(window.pieces) == WINDOW

    window.move(offset=0, stored=0, share=MIB)

    assert list(window.pieces) == [0, 1]


@pytest.mark.parametrize("count", [2, 6, 7, 500])
def test_every_node_of_a_mesh_is_a_few_hops_from_any_origin(count):
    mesh, names = Mesh(seed=count), [f"n{number}" for number in range(count)]
    for name in names:
        mesh.add(name)
    sources = {name: mesh.sources_for(name, name.__ne__) for name in names}
    assert {len(dealt) for dealt in sources.values()} == {min(SOURCES, count - 1)}

    reached = {names[0]}
    for _ in range(7):
        reached |= {name for name, dealt in sources.items() if reached.intersection(dealt)}
    assert len(reached) == count
