// Resolves an image name through hosts.toml with containerd's own code: resolve HOSTS_DIR REFERENCE.
// It is built against the fork in k3s, in a fraction of the time that the whole daemon takes.
package main

import (
	"context"
	"log"
	"os"

	"github.com/containerd/containerd/v2/core/remotes/docker"
	"github.com/containerd/containerd/v2/core/remotes/docker/config"
)

func main() {
	ctx := context.Background()
	hosts := config.ConfigureHosts(ctx, config.HostOptions{HostDir: config.HostDirFromRoot(os.Args[1])})
	if _, _, err := docker.NewResolver(docker.ResolverOptions{Hosts: hosts}).Resolve(ctx, os.Args[2]); err != nil {
		log.Fatal(err)
	}
}
