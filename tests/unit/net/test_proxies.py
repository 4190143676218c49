import pytest

from spegel_gossip.net.proxies import Proxies

PROXY = "http://proxy.example:3128"


@pytest.mark.parametrize(
    ("exceptions", "url"),
    [
        ("10.0.0.0/8", "http://10.1.2.3:5000"),
        ("fd00::/8", "https://[fd00::12]:5000"),
        ("[fd00::]/8", "https://[fd00::12]:5000"),
        ("10.1.2.3", "https://10.1.2.3"),
        ("10.1.2.3:5000", "https://10.1.2.3:5000"),
        ("fd00::12", "https://[fd00:0::12]:5000"),
        ("[fd00::12]:5000", "https://[fd00::12]:5000"),
        ("example.com", "https://example.com"),
        ("example.com", "https://registry.example.com:5000"),
        (".example.com", "https://registry.example.com"),
        ("*.example.com", "https://registry.example.com"),
        ("example.com:443", "https://example.com"),
        ("Example.COM", "https://registry.example.com"),
        ("example.com", "https://registry.example.com."),
        ("example.com.", "https://registry.example.com"),
        ("https://example.com/", "https://example.com"),
        ("*", "https://anything.example"),
        ("localhost, 10.0.0.0/8 ,.svc,.cluster.local", "http://registry.kube-system.svc:5000"),
        ("a.example b.example", "https://b.example"),
        ("not/a/range,b.example", "https://b.example"),
    ],
)
def test_hosts_in_no_proxy_are_reached_directly(exceptions: str, url: str) -> None:
    assert Proxies({"http": PROXY, "https": PROXY, "no": exceptions}).proxy_of(url) is None


@pytest.mark.parametrize(
    ("exceptions", "url"),
    [
        ("", "https://example.com"),
        ("10.0.0.0/8", "https://11.0.0.1"),
        ("10.0.0.0/8", "https://10.example.com"),
        ("fd00::/8", "https://10.0.0.1"),
        ("example.com", "https://badexample.com"),
        (".example.com", "https://example.com"),
        ("example.com:5000", "https://example.com"),
        ("10.1.2.3", "https://10.1.2.33"),
    ],
)
def test_everything_else_goes_through_the_proxy(exceptions: str, url: str) -> None:
    assert Proxies({"https": PROXY, "no": exceptions}).proxy_of(url) == PROXY


def test_each_scheme_has_its_own_proxy_and_falls_back_to_all_proxy() -> None:
    proxies = Proxies({"https": "proxy.example:1", "all": "http://other.example:2"})

    assert proxies.proxy_of("https://a.example") == "http://proxy.example:1"
    assert proxies.proxy_of("http://a.example") == "http://other.example:2"


@pytest.mark.parametrize("is_upper", [True, False])
def test_upper_and_lower_case_variables_are_read(monkeypatch: pytest.MonkeyPatch, is_upper: bool) -> None:
    for name, value in {"https_proxy": PROXY, "no_proxy": "10.0.0.0/8"}.items():
        monkeypatch.delenv(name.upper(), raising=False)
        monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv(name.upper() if is_upper else name, value)

    assert Proxies().proxy_of("https://10.0.0.1") is None
    assert Proxies().proxy_of("https://11.0.0.1") == PROXY
