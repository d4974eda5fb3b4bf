// Argo CD's unmodified application controller and repository server. Its own main package also holds the API server and the UI.
package main

import (
	"os"

	controller "github.com/argoproj/argo-cd/v3/cmd/argocd-application-controller/commands"
	repository "github.com/argoproj/argo-cd/v3/cmd/argocd-repo-server/commands"
	"github.com/spf13/cobra"
)

func main() {
	root := &cobra.Command{Use: "argocd"}
	root.AddCommand(controller.NewCommand(), repository.NewCommand())
	if root.Execute() != nil {
		os.Exit(1)
	}
}
