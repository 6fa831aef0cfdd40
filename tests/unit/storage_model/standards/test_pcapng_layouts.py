"""The layouts of packet captures, against bytes that tshark 4.0 decodes to the same values."""

from storage_model.standards.pcapng import TcpConversation, file_header, packet_block


def test_file_header_is_where_tshark_reads_it() -> None:
    """_SECTION, _INTERFACE and _OPTION."""
    section = "0a0d0d0a 1c000000 4d3c2b1a 0100 0000 ffffffffffffffff 1c000000"
    interface = "01000000 24000000 6500 0000 00000000  0200 0500 7061726973 000000  0000 0000  24000000"
    assert file_header(["paris"]) == bytes.fromhex(section + interface)


def test_packet_block_is_where_tshark_reads_it() -> None:
    """_PACKET. The time is 00060A241825E120h microseconds, with the high word first."""
    data = "06000000 24000000 01000000 240a0600 20e12518 03000000 03000000 a1a2a3 00 24000000"
    assert packet_block(b"\xa1\xa2\xa3", time=1_700_000_000.5, interface=1) == bytes.fromhex(data)


def test_ipv4_conversation_is_where_tshark_reads_it() -> None:
    """_IPV4 and _TCP."""
    conversation = TcpConversation(client=("192.0.2.1", 0xC001), server=("192.0.2.2", 3260))
    packets = [
        *conversation.handshake(),
        *conversation.data(b"\xa1\xa2\xa3", by_server=False),
        conversation.end(by_server=True),
    ]

    to_server = "0000 4000 40 06 0000 c0000201 c0000202  c001 0cbc"
    to_client = "0000 4000 40 06 0000 c0000202 c0000201  0cbc c001"
    expected = [
        f"45 00 0028 {to_server} 00000000 00000000 50 02 ffff 0000 0000",  # SYN
        f"45 00 0028 {to_client} 00000000 00000001 50 12 ffff 0000 0000",  # SYN, ACK
        f"45 00 0028 {to_server} 00000001 00000001 50 10 ffff 0000 0000",  # ACK
        f"45 00 002b {to_server} 00000001 00000001 50 18 ffff 0000 0000  a1a2a3",  # PSH, ACK
        f"45 00 0028 {to_client} 00000001 00000004 50 11 ffff 0000 0000",  # FIN, ACK
    ]
    assert packets == [bytes.fromhex(packet) for packet in expected]


def test_ipv6_packet_is_where_tshark_reads_it() -> None:
    """_IPV6. The IPv4 address of the other side is mapped, as ::ffff:192.0.2.2."""
    conversation = TcpConversation(client=("2001:db8::1", 0xC001), server=("192.0.2.2", 3260))
    assert conversation.end(by_server=False) == bytes.fromhex(
        "60000000 0014 06 40 20010db8000000000000000000000001 00000000000000000000ffffc0000202"
        "c001 0cbc 00000001 00000001 50 11 ffff 0000 0000"
    )
