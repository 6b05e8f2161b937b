var r=o=>({"quorate-root-password-bin":btoa(String.fromCharCode(...new TextEncoder().encode(o)))});export{r as a};
