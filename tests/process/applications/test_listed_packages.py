"""Tests that pushed Ruby and PHP applications run with the packages that they list. The node builds them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.features.applications.detection.other_languages import PROCFILE_EXAMPLES
from tests.support.inputs.git_repositories import Repository
from tests.support.nodes.build_cluster import BuildCluster, build_cluster
from tests.support.nodes.database_cluster import DatabaseCluster

pytestmark = pytest.mark.timeout(900)
PUSH = "git push -o stable=0s swarmbus main"
RUBY = {
    "Gemfile": 'gem "greeter"',
    "greeter/greeter.gemspec": """Gem::Specification.new("greeter", "1.0") do |gem|
  gem.summary, gem.authors, gem.executables = "Greets", ["test"], ["greet"]
end""",
    "greeter/bin/greet": 'require "openssl"; puts "hello #{File.exist?(OpenSSL::X509::DEFAULT_CERT_FILE)}"',
    "server.rb": r"""require "socket"
Socket.tcp_server_loop("0.0.0.0", ENV["PORT"]) do |client|
  client.write("HTTP/1.0 200 OK\r\n\r\n#{`greet`}#{RbConfig.ruby}") if client.gets("\r\n\r\n")
rescue SystemCallError
ensure
  client.close
end""",
}
RUBY_PROCFILE = """packages: ruby=3.3
build: mkdir -p vendor/cache && gem build -C greeter -o ../vendor/cache/greeter-1.0.gem && bundle install
release: greet
web: bundle exec ruby server.rb
"""
PHP_SERVICE = """
  {0}:
    x-driver: process
    isolation: {0}
    build: {{context: ., x-packages: [php=8], x-command: "php -r 'echo 6 * 7;' > built"}}
    ports: ["{1}:80"]
    healthcheck: {{test: [TCP, "80"], interval: 1s, start_period: 60s}}
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BuildCluster]:
    with build_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


def test_ruby_application_runs_gem_that_its_build_installed(cluster: BuildCluster, tmp_path: Path) -> None:
    repository = Repository(tmp_path / "shop", cluster.node.control_socket, "shop")
    repository.commit(RUBY)
    assert "packages: ruby" in repository.run(PUSH, code=1)
    repository.commit({"Procfile": RUBY_PROCFILE})
    port = int(re.findall(r"http://[\d.]+:(\d+)", repository.run(PUSH))[-1])
    assert cluster.get(port).startswith(f"hello true\n{cluster.node.state_dir}/")
    assert cluster.node.swarmctl("run", "shop", "greet") == "hello true\n"
    assert re.search(r"ruby.3\.3\.\d+", cluster.node.swarmctl("logs", "--build", "shop"))


def test_php_application_runs_with_each_isolation(cluster: BuildCluster, tmp_path: Path) -> None:
    repository = Repository(tmp_path / "blog", cluster.node.control_socket, "blog")
    ports, line = {"none": 8081, "sandbox": 8082, "confined": 8083}, PROCFILE_EXAMPLES["composer.json"][-1]
    repository.commit(
        {
            "stack.yaml": "services:" + "".join(PHP_SERVICE.format(*each) for each in ports.items()),
            "Procfile": "\n".join(line.replace("web", name, 1) for name in ports),
            "public/index.php": "<?php readfile('../built'); echo ' ', realpath(PHP_BINDIR);",
        }
    )
    repository.run(PUSH)
    for name, port in ports.items():
        assert cluster.get(port).startswith(f"42 {cluster.node.state_dir}/")
        assert cluster.node.swarmctl("exec", f"blog_{name}", "--", "php", "--version").startswith("PHP 8.")

    worker = DatabaseCluster(tmp_path, cluster.hosts, cluster.swarm, is_rootless=True).add_node()
    cluster.node.swarmctl("service", "update", "--constraint-add", "node.role==worker", "blog_none")
    found = cluster.node.swarmctl("exec", "blog_none", "--", "php", "-r", "echo realpath(PHP_BINDIR);")
    assert found.startswith(f"{worker.state_dir}/")
