"""The links to another host's ranks, here listeners on loopback. tests/hosts has the hosts that fall silent."""

import socket
from contextlib import closing

from waiting import wait_until

from structlearn.hpc.comm.host_links import HostLinks
from structlearn.hpc.comm.single_process import SingleProcess

OTHER = "127.0.0.1"


def links_to(*ranks):
    class Comm(SingleProcess):
        def all_gather(self, value, label):
            return [value, *(rank.getsockname()[1] for rank in ranks)]

    return closing(HostLinks(Comm(), ["here", *[OTHER] * len(ranks)], float("inf")))


def test_a_host_is_lost_only_with_its_last_rank():
    first, second = socket.create_server((OTHER, 0)), socket.create_server((OTHER, 0))
    with first, second, links_to(first, second) as links:
        assert links.connect() == []
        first.close()
        wait_until(lambda: links.poll() or not links._untried_ports[OTHER])
        assert links.ended == set()
        second.close()
        wait_until(lambda: links.poll() or links.ended)
        assert (links.ended, links.silent) == ({OTHER}, set())


def test_a_host_behind_a_firewall_is_never_lost():
    with socket.socket() as refusing:
        refusing.bind((OTHER, 0))
        with links_to(refusing) as links:
            assert links.connect() == [OTHER]
            links.poll()
            assert links.ended == links.silent == set()
